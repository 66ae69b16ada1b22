# Images of the programs. Most contain one static program and nothing else.
#
#   docker build -t networkdb .                          the agent
#   docker build -t networkdb-client --target client .   diagnosticClient
#   docker build -t networkdb-ssd --target ssd .         ssd
#   docker build -t networkdb-support --target support . networkdb support, with the tools that it runs
#   docker build -t networkdb-datapath --target datapath . the agent, with nft for load balancing
#   docker build -t networkdb-e2e --target e2e .         networkdb-test, server and client
#
# BuildKit builds only the stages that a target needs. To build without a registry, put the static programs into
# ./programs and pass --build-arg PROGRAMS=given. Then only `support` and `datapath` need a base image: SUPPORT_IMAGE.

ARG RUST_IMAGE=rust:1.95-slim-bookworm
ARG SUPPORT_IMAGE=debian:bookworm-slim
ARG PROGRAMS=built

FROM ${RUST_IMAGE} AS built
WORKDIR /source
COPY . .
# For --version: pass --build-arg NETWORKDB_COMMIT=$(git rev-parse HEAD).
ARG NETWORKDB_COMMIT
RUN RUSTFLAGS='-C target-feature=+crt-static' cargo build --release --locked --target x86_64-unknown-linux-gnu \
        --package agent --package diagnostic --package networkdb-test \
        --bin networkdb --bin networkdb-test --bin diagnosticClient --bin ssd \
    && mkdir -p /programs /empty \
    && cd target/x86_64-unknown-linux-gnu/release && cp networkdb networkdb-test diagnosticClient ssd /programs/

FROM scratch AS given
COPY programs /programs
WORKDIR /empty

FROM ${PROGRAMS} AS programs

# The test service gossips on eth0 and serves HTTP on the given port. It needs no privileges.
FROM scratch AS e2e
COPY --from=programs /programs/networkdb-test /networkdb-test
USER 65532:65532
ENTRYPOINT ["/networkdb-test"]

FROM scratch AS client
COPY --from=programs /programs/diagnosticClient /diagnosticClient
USER 65532:65532
ENTRYPOINT ["/diagnosticClient"]

# ssd gets all data from the agent and needs no privileges.
FROM scratch AS ssd
COPY --from=programs /programs/ssd /ssd
USER 65532:65532
ENTRYPOINT ["/ssd"]

# Runs as root, because it reads the network namespaces and kernel tables of the host.
FROM ${SUPPORT_IMAGE} AS support
RUN apt-get update && apt-get install -y --no-install-recommends iproute2 nftables ipvsadm iptables conntrack \
    && rm -rf /var/lib/apt/lists/*
COPY --from=programs /programs/networkdb /usr/local/bin/networkdb
ENTRYPOINT ["networkdb", "support"]

# The agent for --data-path on. Runs as root; load balancing needs nft.
FROM ${SUPPORT_IMAGE} AS datapath
RUN apt-get update && apt-get install -y --no-install-recommends nftables \
    && rm -rf /var/lib/apt/lists/*
COPY --from=programs /programs/networkdb /usr/local/bin/networkdb
VOLUME /var/lib/networkdb
ENTRYPOINT ["networkdb"]
CMD ["agent", "--help"]

# The agent runs as an unprivileged user. Only --data-path on needs root with NET_ADMIN, SYS_ADMIN and NET_RAW
# (--user 0 --privileged).
FROM scratch AS networkdb
COPY --from=programs /programs/networkdb /networkdb
COPY --from=programs --chown=65532:65532 /empty /var/lib/networkdb
USER 65532:65532
VOLUME /var/lib/networkdb
ENTRYPOINT ["/networkdb"]
CMD ["agent", "--help"]
