variable "release" {
  type = string
}

job "shop" {
  group "front" {
    count = 2

    network {
      mode = "cni/app"
      dns {
        servers = ["127.0.0.11"]
      }
    }

    update {
      max_parallel     = 1
      min_healthy_time = "5s"
    }

    task "server" {
      driver = "docker"

      config {
        image   = "busybox:stable"
        labels  = { "networkdb.service" = "web" }
        command = "sh"
        args = ["-c", <<-END
          mkdir /www
          echo release ${var.release} >/www/index.html
          trap 'sleep 2; exit 0' TERM
          httpd -f -h /www &
          wait
          END
        ]
      }
    }
  }
}
