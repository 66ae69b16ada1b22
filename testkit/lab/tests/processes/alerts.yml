# Tests of docs/alerts.yml for `promtool test rules`. Each case lists all alerts that are pending or firing.
rule_files: [../../../../docs/alerts.yml]

tests:
  - name: a dead host raises one alert
    interval: 1m
    input_series:
      - {series: 'up{job="networkdb", instance="192.0.2.1:2000", host="a"}', values: 1x9}
      - {series: 'up{job="networkdb", instance="192.0.2.2:2000", host="b"}', values: 1x9}
      - {series: 'up{job="networkdb", instance="c.example:2000", host="c"}', values: 0x9}
      - {series: 'networkdb_host_state{host="a", name="c", address="192.0.2.3", state="down"}', values: 1x9}
      - {series: 'networkdb_host_state{host="b", name="c", state="down"}', values: 1x9}
      - {series: 'networkdb_findings{host="a", kind="down"}', values: 1x9}
      - {series: 'networkdb_hidden_entries{host="a", network="n"}', values: 16x9}
    promql_expr_test:
      - expr: &alerts count by (alertname, alertstate, name, service) (ALERTS)
        eval_time: 9m
        exp_samples: [{labels: '{alertname="NetworkDBHostDown", alertstate="firing", name="c"}', value: 1}]

  - name: a drained host raises none, also if its target has only an address
    interval: 1m
    input_series:
      - {series: 'up{job="networkdb", instance="[2001:db8::3]:2000"}', values: 0x9}
      - {series: 'networkdb_host_state{name="c", address="2001:db8::3", state="down"}', values: 1x9}
      - {series: 'networkdb_host_state{name="c", address="2001:db8::3", state="drained"}', values: 1x9}
    promql_expr_test:
      - {expr: *alerts, eval_time: 9m, exp_samples: []}

  - name: a host that only Prometheus does not reach is not called down
    interval: 1m
    input_series:
      - {series: 'up{job="networkdb", instance="192.0.2.3:2000", host="c"}', values: 0x9}
    promql_expr_test:
      - expr: *alerts
        eval_time: 9m
        exp_samples: [{labels: '{alertname="NetworkDBNotScraped", alertstate="firing", name="c"}', value: 1}]

  - name: equal halves are one split
    interval: 1m
    input_series:
      - {series: 'up{job="networkdb", instance="192.0.2.1:2000"}', values: 1x9}
      - {series: 'up{job="networkdb", instance="b.example:2000", host="b"}', values: 1x9}
      - {series: 'networkdb_host_state{name="a", address="192.0.2.1", state="down"}', values: 1x9}
      - {series: 'networkdb_host_state{name="b", address="192.0.2.2", state="down"}', values: 1x9}
    promql_expr_test:
      - expr: *alerts
        eval_time: 9m
        exp_samples: [{labels: '{alertname="NetworkDBClusterSplit", alertstate="firing"}', value: 1}]

  - name: a service without a ready container raises one alert, and a healthy replica none
    interval: 1m
    input_series:
      - {series: 'up{job="networkdb", instance="192.0.2.1:2000"}', values: 1x60}
      - {series: 'networkdb_service_containers{instance="a", service="web", state="ready"}', values: 0x9}
      - {series: 'networkdb_service_containers{instance="b", service="web", state="ready"}', values: 0x9}
      - {series: 'networkdb_service_containers{instance="a", service="web", state="failing"}', values: 2x9}
      - {series: 'networkdb_service_containers{instance="a", service="primary", state="ready"}', values: 1x9}
      - {series: 'networkdb_service_containers{instance="a", service="primary", state="failing"}', values: 0x9}
      - {series: 'networkdb_service_containers{instance="a", service="primary", state="not-ready"}', values: 1x9}
      - {series: 'networkdb_findings{instance="a", kind="service"}', values: 1x9}
      - {series: 'networkdb_faults{instance="a", code="port-serves-nobody"}', values: 1x9}
    promql_expr_test:
      - expr: *alerts
        eval_time: 9m
        exp_samples: [{labels: '{alertname="NetworkDBServiceDown", alertstate="firing", service="web"}', value: 1}]

  - name: a service without containers raises it, a task that is no server does not, and other findings keep their alert
    interval: 1m
    input_series:
      - {series: 'up{job="networkdb", instance="192.0.2.1:2000"}', values: 1x60}
      - {series: 'networkdb_service_containers{service="web", state="ready"}', values: 0x9}
      - {series: 'networkdb_service_containers{service="web", state="failing"}', values: 0x9}
      - {series: 'networkdb_service_containers{service="worker", state="ready"}', values: 0x9}
      - {series: 'networkdb_service_containers{service="worker", state="failing"}', values: 1x9}
      - {series: 'networkdb_findings{instance="a", kind="service"}', values: 1x9}
      - {series: 'networkdb_faults{instance="a", code="host-port-taken"}', values: 1x9}
    promql_expr_test:
      - expr: *alerts
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="NetworkDBServiceDown", alertstate="firing", service="web"}', value: 1}
          - {labels: '{alertname="NetworkDBCutOff", alertstate="firing"}', value: 1}

  - name: a Prometheus without targets raises an alert
    interval: 1m
    input_series: []
    promql_expr_test:
      - expr: *alerts
        eval_time: 9m
        exp_samples: [{labels: '{alertname="NetworkDBNoTargets", alertstate="firing"}', value: 1}]
