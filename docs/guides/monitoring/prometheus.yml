global:
  scrape_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # The agents of all hosts. The agent of this host lists them.
  - job_name: networkdb
    authorization: {type: Bearer, credentials_file: read.token}
    http_sd_configs:
      - url: http://host.docker.internal:2000/v1/prometheus/targets
        authorization: {type: Bearer, credentials_file: read.token}

  # The exposed ports of the containers in the network `app` that have the label prometheus.scrape=true.
  - job_name: app
    docker_sd_configs:
      - host: unix:///discovery/docker.sock
        refresh_interval: 15s
        filters: [{name: label, values: [prometheus.scrape=true]}]
    relabel_configs:
      - source_labels: [__meta_docker_container_label_com_docker_compose_service]
        target_label: service
