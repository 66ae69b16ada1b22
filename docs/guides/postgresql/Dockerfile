FROM postgres:17
RUN apt-get update && apt-get install -y --no-install-recommends patroni python3-etcd
USER postgres
STOPSIGNAL SIGTERM
ENV PATRONICTL_CONFIG_FILE=/etc/patroni.yml
ENTRYPOINT ["patroni", "/etc/patroni.yml"]
