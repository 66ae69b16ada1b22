# Alerts for a NetworkDB cluster. docs/reference/metrics.md explains each metric.
# The rules expect the scrape job to be called `networkdb`. They recognize a target by its label `host`, which
# /v1/prometheus/targets sets, or by its IP address. Check changes with `promtool check rules docs/alerts.yml`.
groups:
  - name: networkdb
    rules:
      # 1 for each target, by the name and by the address that other hosts know it by.
      - record: networkdb:target_up
        expr: |
          label_replace(label_replace(up{job="networkdb"}, "name", "$1", "host", "(.*)"), "address", "$1", "instance", "\\[?(.*?)\\]?:[0-9]+")

      # One alert for a host, however many others report it. A host that Prometheus still reaches means a split.
      - alert: NetworkDBHostDown
        expr: |
          max by (name) (networkdb_host_state{state="down"}
            unless ignoring (state) networkdb_host_state{state="drained"}
            unless on (name) networkdb:target_up == 1
            unless on (address) networkdb:target_up == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Host {{ $labels.name }} is down"
          action: "Start the host or its agent. If it will not return, run `networkdb node rm` for it."

      # Containers that are ready but answer on no port count only if `status` reports them. They may be no servers.
      - alert: NetworkDBServiceDown
        expr: |
          max by (network, service) (networkdb_service_containers{state="ready"}) == 0
            and (max by (network, service) (networkdb_service_containers{state="failing"}) == 0
              or max by (network, service) (networkdb_service_containers)
                and on () networkdb_faults{code=~"service-not-ready|port-serves-nobody"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} of network {{ $labels.network }} has no ready container"
          action: "`networkdb service inspect` shows the state of each container. If the service is no longer needed, remove it."

      - alert: NetworkDBNoTargets
        expr: absent(up{job="networkdb"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no host of NetworkDB to watch"
          action: "Check that Prometheus reaches the agent in its http_sd_configs, and that its token is right."

      - alert: NetworkDBNotScraped
        expr: |
          networkdb:target_up == 0
            unless on (name) networkdb_host_state
            unless on (address) networkdb_host_state
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer /metrics, and no other host reports it as down"
          action: "Check that the agent runs, that its diagnostic port is open and that the token is valid."

      # The kinds that cut off data or the traffic of containers, unless NetworkDBServiceDown covers the findings.
      - alert: NetworkDBCutOff
        expr: |
          networkdb_findings{kind=~"left|alone|differs|layout|kernel|tunnel|address|balancer|service"} > 0
            unless (networkdb_findings{kind="service"}
              == on (job, instance) group_left sum by (job, instance) (networkdb_faults{code=~"service-not-ready|port-serves-nobody"})
              and on () max by (network, service) (networkdb_service_containers{state="ready"}) == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} findings of the kind {{ $labels.kind }}"
          action: "Run `networkdb status` on that host. It prints what is wrong, and the steps to take."

      # The other kinds, such as that of a replica that keeps crashing. Hosts that are down have their own alerts.
      - alert: NetworkDBFinding
        expr: networkdb_findings{kind!~"down|left|alone|differs|layout|kernel|tunnel|address|balancer|service"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} findings of the kind {{ $labels.kind }}"
          action: "Run `networkdb status` on that host. It prints what is wrong, and the steps to take."

      - alert: NetworkDBClusterSplit
        expr: |
          count(
            (networkdb_host_state{state="down"} and on (name) networkdb:target_up == 1
              or networkdb_host_state{state="down"} and on (address) networkdb:target_up == 1)
            unless ignoring (state) networkdb_host_state{state="drained"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Hosts report each other as down, although Prometheus reaches them"
          action: "Compare `networkdb node ls` on the hosts to find the two parts. Then check firewalls and routes between them."

      - alert: NetworkDBLateProbes
        expr: increase(networkdb_late_probes_total[10m]) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} started {{ $value }} probes late within 10 minutes"
          action: "The process does not get CPU time when it needs it. The usual cause is a cgroup limit."

      - alert: NetworkDBConvergenceSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(networkdb_convergence_lag_seconds_bucket[10m]))) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: 99th percentile of the convergence time is {{ $value }} s"
          action: "Check networkdb_queue_length, networkdb_dropped_total and networkdb_syncs_total of the same node."

      - alert: NetworkDBQueue
        expr: networkdb_queue_length > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} events of network {{ $labels.network }} are waiting to be sent"
          action: "A node writes faster than its peers read. rate(networkdb_changes_total{source=\"local\"}[5m]) shows which one."

      - alert: NetworkDBStrangers
        expr: rate(networkdb_dropped_total{reason=~"malformed|signature|clock_ahead"}[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses received messages: {{ $labels.reason }}"
          action: "A member runs a broken build, or has a wrong clock. See 'Dropped messages' in docs/reference/metrics.md."

      - alert: NetworkDBLosses
        expr: rate(networkdb_dropped_total{reason=~"limit|entries|tables|streams|connections|inbox_full|push_queue_full|socket"}[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops messages: {{ $labels.reason }}"
          action: "Syncs repair the loss. For the cause see 'Dropped messages' in docs/reference/metrics.md."

      - alert: NetworkDBSyncsFail
        expr: |
          rate(networkdb_syncs_total{result="failed"}[15m]) > 0
            and ignoring (result) rate(networkdb_syncs_total{result="completed"}[15m]) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: every sync fails"
          action: "Check TCP on the gossip port between the nodes. The usual cause is a firewall that allows only UDP."

      - alert: NetworkDBFailureDetectorErrors
        expr: increase(networkdb_failure_detector_errors_total[15m]) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} internal errors of the failure detector"
          action: "This should not happen: send the output of `networkdb support`."

      - alert: NetworkDBFileDescriptors
        expr: process_open_fds{job="networkdb"} / process_max_fds{job="networkdb"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its file descriptors"
          action: "Raise LimitNOFILE. The diagnostic server uses up to 512 descriptors and one for each watch, gossip up to 400."
