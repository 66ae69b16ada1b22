# Images of the programs.
#
#   docker build -t networkdb .                                 the agent
#   docker build -t networkdb-datapath --target datapath .      the agent, with nft for load balancing
#   docker build -t networkdb-client --target client .          diagnosticClient
#   docker build -t networkdb-diagnostic --target diagnostic .  a shell, diagnosticClient, and an agent that only observes
#   docker build -t networkdb-ssd --target ssd .                ssd
#   docker build -t networkdb-support --target support .        networkdb support, with the tools that it runs
#   docker build -t networkdb-e2e --target e2e .                networkdb-test, server and client
#
# BuildKit builds only the stages that a target needs. To build without a registry, put the programs into ./programs and pass
# --build-arg PROGRAMS=given. SUPPORT_IMAGE is the base of the images with tools. The others are empty: BARE_IMAGE can name one with
# the libraries of programs that are not static.

ARG RUST_IMAGE=rust:1.95-slim-bookworm
ARG SUPPORT_IMAGE=debian:bookworm-slim
ARG BARE_IMAGE=scratch
ARG PROGRAMS=built

FROM ${RUST_IMAGE} AS built
WORKDIR /source
COPY . .
# For --version: pass --build-arg NETWORKDB_COMMIT=$(git rev-parse HEAD).
ARG NETWORKDB_COMMIT
# The target is this machine's own. Naming it keeps the flags away from procedural macros, which cannot be static.
RUN target=$(rustc --print host-tuple) \
    && RUSTFLAGS='-C target-feature=+crt-static' cargo build --release --locked --target "$target" \
        --package agent --package diagnostic --package networkdb-test \
        --bin networkdb --bin networkdb-test --bin diagnosticClient --bin ssd \
    && mkdir -p /programs /empty \
    && cd "target/$target/release" && cp networkdb networkdb-test diagnosticClient ssd /programs/

FROM scratch AS given
COPY programs /programs
WORKDIR /empty

FROM ${PROGRAMS} AS programs

# The test service gossips on eth0 and serves HTTP on the given port. It needs no privileges.
FROM ${BARE_IMAGE} AS e2e
COPY --from=programs /programs/networkdb-test /networkdb-test
USER 65532:65532
ENTRYPOINT ["/networkdb-test"]

FROM ${BARE_IMAGE} AS client
COPY --from=programs /programs/diagnosticClient /diagnosticClient
USER 65532:65532
ENTRYPOINT ["/diagnosticClient"]

# `kill -HUP 1` starts the agent, and `networkdb up --join TOKEN` joins it to a cluster.
FROM ${SUPPORT_IMAGE} AS diagnostic
COPY --from=programs /programs/networkdb /programs/diagnosticClient /usr/local/bin/
COPY packaging/docker/diagnostic.sh /usr/local/bin/
ENV DIND_CLIENT=true NETWORKDB_OBSERVER=true
WORKDIR /usr/local/bin
ENTRYPOINT ["diagnostic.sh"]

# For the overlays of Docker, ssd runs as root and reads the rules in their namespaces.
FROM ${SUPPORT_IMAGE} AS ssd
RUN command -v iptables-save || { apt-get update && apt-get install -y --no-install-recommends iptables \
    && rm -rf /var/lib/apt/lists/*; }
COPY --from=programs /programs/ssd /ssd
ENTRYPOINT ["/ssd"]

# Runs as root, because it reads the network namespaces and kernel tables of the host. With `-v /var/run:/var/run`, the archive is
# written there.
FROM ${SUPPORT_IMAGE} AS support
RUN command -v ipvsadm || { apt-get update && apt-get install -y --no-install-recommends iproute2 nftables ipvsadm iptables conntrack \
    procps kmod && rm -rf /var/lib/apt/lists/*; }
COPY --from=programs /programs/networkdb /usr/local/bin/networkdb
WORKDIR /var/run
ENTRYPOINT ["networkdb", "support"]

# The agent for --data-path on. Runs as root. Load balancing needs nft.
FROM ${SUPPORT_IMAGE} AS datapath
RUN apt-get update && apt-get install -y --no-install-recommends nftables \
    && rm -rf /var/lib/apt/lists/*
COPY --from=programs /programs/networkdb /usr/local/bin/networkdb
VOLUME /var/lib/networkdb
ENTRYPOINT ["networkdb"]
CMD ["agent", "--help"]

# The agent runs as an unprivileged user. Only --data-path on needs root with NET_ADMIN, SYS_ADMIN and NET_RAW
# (--user 0 --privileged).
FROM ${BARE_IMAGE} AS networkdb
COPY --from=programs /programs/networkdb /networkdb
COPY --from=programs --chown=65532:65532 /empty /var/lib/networkdb
USER 65532:65532
VOLUME /var/lib/networkdb
ENTRYPOINT ["/networkdb"]
CMD ["agent", "--help"]
