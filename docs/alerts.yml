# Alerts for a NetworkDB cluster. docs/reference/metrics.md explains each metric.
# The rules expect the scrape job to be called `networkdb`. Check changes with `promtool check rules docs/alerts.yml`.
groups:
  - name: networkdb
    rules:
      - alert: NetworkDBNotScraped
        expr: up{job="networkdb"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer /metrics"
          action: "Check that the agent runs, that its diagnostic port is open and that the token is valid."

      # The kinds that cut off data or the traffic of containers.
      - alert: NetworkDBCutOff
        expr: networkdb_findings{kind=~"left|alone|differs|layout|kernel|tunnel|address|balancer|service"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} findings of the kind {{ $labels.kind }}"
          action: "Run `networkdb status` on that host. It prints the cause and the command that fixes it."

      - alert: NetworkDBFinding
        expr: networkdb_findings{kind!~"left|alone|differs|layout|kernel|tunnel|address|balancer|service"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} findings of the kind {{ $labels.kind }}"
          action: "Run `networkdb status` on that host. It prints the cause and the command that fixes it."

      - alert: NetworkDBClusterSplit
        expr: |
          max by (cluster) (networkdb_members{state="alive"} * on (job, instance) group_left (cluster) networkdb_node_info)
            != min by (cluster) (networkdb_members{state="alive"} * on (job, instance) group_left (cluster) networkdb_node_info)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Nodes of cluster {{ $labels.cluster }} list different live members"
          action: "Compare /clusterpeers of the nodes to find the two parts. Then check firewalls and routes between them."

      - alert: NetworkDBHiddenEntries
        expr: networkdb_hidden_entries > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} entries of network {{ $labels.network }} are hidden because their owner is down"
          action: "Bring the owner back. If it is gone for good, remove it with `networkdb node rm`."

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
