# Adds HTTPS to compose.yaml. The file .env has the domain, and the credentials for its DNS provider.
services:
  proxy:
    # Each host runs a replica, with a volume of its own.
    labels: {networkdb.service: proxy}
    # This list replaces the one in compose.yaml.
    command:
      - --providers.docker.endpoint=unix:///discovery/docker.sock
      - --providers.docker.exposedByDefault=false
      - --providers.providersThrottleDuration=500ms
      - --entryPoints.web.address=:80
      - --entryPoints.web.http.redirections.entryPoint.to=websecure
      - --entryPoints.websecure.address=:443
      # All sites share one certificate. Otherwise every Traefik would request one for a new site at the same moment.
      - --entryPoints.websecure.http.tls.certResolver=dns
      - --entryPoints.websecure.http.tls.domains[0].main=${DOMAIN:?set it in .env}
      - --entryPoints.websecure.http.tls.domains[0].sans=*.${DOMAIN}
      - --certificatesResolvers.dns.acme.caServer=${ACME_SERVER:-https://acme-v02.api.letsencrypt.org/directory}
      - --certificatesResolvers.dns.acme.email=${ACME_EMAIL:?set it in .env}
      - --certificatesResolvers.dns.acme.dnsChallenge.provider=${DNS_PROVIDER:?set it in .env}
      - --certificatesResolvers.dns.acme.storage=/certificates/acme.json
    env_file: .env
    ports: ["443:443"]
    volumes: ["certificates:/certificates"]

volumes:
  certificates:
