# N is the number of the host.
x-server: &server
  image: box
  restart: always
  command: [sh, -c, 'mkdir -p /www; echo $$NAME >/www/index.html; exec httpd -f -h /www']

services:
  api:
    <<: *server
    environment: {NAME: "api${N}"}
    networks:
      app: {aliases: ["api${N}"]}
      back: {}
  db:
    <<: *server
    environment: {NAME: db}
    networks: [back]
  job:
    image: box
    command: [sleep, "1000"]
    networks:
      app: {aliases: ["job${N}"]}

networks:
  app:
    external: true
  back:
    driver: networkdb
    ipam:
      driver: networkdb
      config: [{subnet: 10.63.0.0/24}]
