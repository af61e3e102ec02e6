# Unit tests of the alert rules that span days. See also rules_test.yaml.
rule_files: [../../charts/aggregator/rules.yaml]
evaluation_interval: 1h
tests:
  - name: one of two aggregators whose receiver has been gone for most of a day - fires ReceiverDown
    interval: 1h
    input_series:
      - series: 'up{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 1x3 stale
      - series: 'up{namespace="other", job="datavector-receiver", instance="r"}'
        values: 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorReceiverDown", alertstate="firing"}
        eval_time: 23h
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorReceiverDown", alertstate="firing", severity="critical", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: one of two aggregators whose operator has been gone for most of a day - fires OperatorDown
    interval: 1h
    input_series:
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1x3 stale
      - series: 'up{namespace="other", job="datavector-operator", instance="o"}'
        values: 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorOperatorDown", alertstate="firing"}
        eval_time: 23h
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorOperatorDown", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: version whose evaluations have been missing for 3 days - fires GateHolds
    interval: 1h
    input_series:
      - series: 'datavector_versions_at_gate{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", waits_for="figures"}'
        values: 1x80
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorGateHolds", alertstate="firing"}
        eval_time: 73h
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorGateHolds", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: versions that hospitals evaluate within a day - does not fire GateHolds
    interval: 1h
    input_series:
      - series: 'datavector_versions_at_gate{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", waits_for="figures"}'
        values: 1x24 0 1x24 0 1x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorGateHolds", alertstate="firing"}[4h])
        eval_time: 73h
        exp_samples: []
  - name: refused studies beside many classified requests - fires ManyRefusals
    interval: 1h
    input_series:
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="pacs", status="out_of_distribution"}'
        values: 0x5 8x5
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="pacs", status="failed"}'
        values: 0x5 8x5
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="pacs", status="classified"}'
        values: 0x5 12x5
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="http", status="classified"}'
        values: 0+100x11
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorManyRefusals", alertstate="firing"}
        eval_time: 8h
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorManyRefusals", alertstate="firing", severity="warning", namespace="dv", job="datavector-serving", model="skin", route="pacs"}'
            value: 1
  - name: a tenth refused, or 6 of a single step - does not fire ManyRefusals
    interval: 1h
    input_series:
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="pacs", status="out_of_distribution"}'
        values: 0+10x11
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="pacs", status="classified"}'
        values: 0+90x11
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="web", status="failed"}'
        values: 0x5 6x5
      - series: 'datavector_serving_results_total{namespace="dv", job="datavector-serving", model="skin", version="skin-1", route="web", status="classified"}'
        values: 0x5 14x5
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorManyRefusals", alertstate="firing"}[30d])
        eval_time: 8h
        exp_samples: []
  - name: 41 positives of 200, after 100 of 1,000 - fires PositiveShareChanged
    interval: 1h
    input_series:
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="positive"}'
        values: 0x4 100x80 141x20
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="negative"}'
        values: 0x4 900x80 1059x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorPositiveShareChanged", alertstate="firing"}
        eval_time: 96h
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorPositiveShareChanged", alertstate="firing", severity="warning", namespace="dv", job="datavector-serving", model="skin", version="skin-1", class="mel"}'
            value: 1
  - name: 37 positives of 200, after 100 of 1,000 - does not fire PositiveShareChanged
    interval: 1h
    input_series:
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="positive"}'
        values: 0x4 100x80 137x20
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="negative"}'
        values: 0x4 900x80 1063x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorPositiveShareChanged", alertstate="firing"}[30d])
        eval_time: 96h
        exp_samples: []
  - name: no positive of 200 in a new Pod, after 100 of 1,000 - fires PositiveShareChanged
    interval: 1h
    input_series:
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="positive"}'
        values: 0x4 100x70
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="negative"}'
        values: 0x4 900x70
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="b", version="skin-1", class="mel", decision="positive"}'
        values: _x80 0x25
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="b", version="skin-1", class="mel", decision="negative"}'
        values: _x80 0x5 200x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorPositiveShareChanged", alertstate="firing"}
        eval_time: 96h
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorPositiveShareChanged", alertstate="firing", severity="warning", namespace="dv", job="datavector-serving", model="skin", version="skin-1", class="mel"}'
            value: 1
  - name: slight change at a busy server - does not fire PositiveShareChanged
    interval: 1h
    input_series:
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="positive"}'
        values: 0x4 10000x80 12400x20
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="negative"}'
        values: 0x4 90000x80 107600x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorPositiveShareChanged", alertstate="firing"}[30d])
        eval_time: 96h
        exp_samples: []
  - name: new version with another share - does not fire PositiveShareChanged
    interval: 1h
    input_series:
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="positive"}'
        values: 0x4 100x70
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-1", class="mel", decision="negative"}'
        values: 0x4 900x70
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-2", class="mel", decision="positive"}'
        values: _x80 0x5 100x20
      - series: 'datavector_serving_decisions_total{namespace="dv", job="datavector-serving", model="skin", instance="a", version="skin-2", class="mel", decision="negative"}'
        values: _x80 0x5 100x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorPositiveShareChanged", alertstate="firing"}[30d])
        eval_time: 96h
        exp_samples: []
