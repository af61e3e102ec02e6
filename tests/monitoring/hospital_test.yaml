# Unit tests of the agent chart's alert rules: promtool test rules hospital_test.yaml
rule_files: [../../charts/agent/rules.yaml]
evaluation_interval: 1m
tests:
  - name: servers that crash or stay Pending - fire HospitalServerDown, unlike a replaced Pod or a stopped agent
    interval: 1m
    input_series:
      - {series: 'up{namespace="crashing", job="j", container="serving"}', values: 0x20}
      - {series: 'up{namespace="pending", job="j", container="agent"}', values: 1x20}
      - {series: 'datavector_serving_look_timestamp_seconds{namespace="pending", job="j"}', values: 1x3 stale}
      - {series: 'datavector_serving_look_timestamp_seconds{namespace="replaced", job="j", pod="a"}', values: 1x3 stale}
      - {series: 'datavector_serving_look_timestamp_seconds{namespace="replaced", job="j", pod="b"}', values: _x6 1x20}
      - {series: 'up{namespace="serverless", job="j", container="agent"}', values: 0x20}
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorHospitalServerDown", alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: group by (namespace) (count_over_time(ALERTS{alertname="DataVectorHospitalServerDown", alertstate="firing"}[1h]))
        eval_time: 20m
        exp_samples: [{labels: '{namespace="crashing"}', value: 1}, {labels: '{namespace="pending"}', value: 1}]
  - name: server that has not heard from the aggregator for over an hour - fires HospitalModelUnconfirmed
    interval: 1m
    input_series:
      - {series: 'datavector_serving_confirmed_timestamp_seconds{namespace="cut-off", job="j"}', values: 0x70}
      - {series: 'datavector_serving_confirmed_timestamp_seconds{namespace="polling", job="j"}', values: 0+60x70}
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorHospitalModelUnconfirmed", alertstate="firing"}
        eval_time: 60m
        exp_samples: []
      - expr: group by (namespace) (ALERTS{alertname="DataVectorHospitalModelUnconfirmed", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{namespace="cut-off"}', value: 1}]
  - name: erasure of an agent that is cut off, or gone beside a fetcher - fires ErasureUnconfirmed, unlike one that is sent
    interval: 1m
    input_series:
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="gone", job="j"}', values: 90000x2 stale}
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="gone", job="j", container="fetch"}', values: _x3 NaN _x53 NaN _x4259 NaN}
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="cut-off", job="j"}', values: 0x5 90000x4400}
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="brief-outage", job="j"}', values: 90000x9 0x4400}
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="done", job="j", pod="a"}', values: 90000x2 stale}
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="done", job="j", pod="b"}', values: _x10 0x2 stale}
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="unreadable", job="j"}', values: 90000x2 NaN NaN NaN NaN stale}
      - {series: 'datavector_agent_erasure_deadline_timestamp_seconds{namespace="none", job="j"}', values: 0x90}
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorErasureUnconfirmed", alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: group by (namespace) (count_over_time(ALERTS{alertname="DataVectorErasureUnconfirmed", alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples: &unconfirmed
          - {labels: '{namespace="gone"}', value: 1}
          - {labels: '{namespace="cut-off"}', value: 1}
          - {labels: '{namespace="unreadable"}', value: 1}
      - expr: group by (namespace) (ALERTS{alertname="DataVectorErasureUnconfirmed", alertstate="firing"})
        eval_time: 3d
        exp_samples: *unconfirmed
  - name: model that stays lost across a restart - fires ServerLostModel, unlike a replaced one or a wait for the first
    interval: 1m
    input_series:
      - {series: 'datavector_serving_ready{namespace="lost", job="j", pod="a"}', values: 1x3 0x30 stale}
      - {series: 'datavector_serving_ready{namespace="lost", job="j", pod="b"}', values: _x36 0x40}
      - {series: 'datavector_serving_ready{namespace="replaced", job="j"}', values: 1x3 0x30 1x40}
      - {series: 'datavector_serving_ready{namespace="new", job="j"}', values: 0x70}
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorServerLostModel", alertstate="firing"}
        eval_time: 60m
        exp_samples: []
      - expr: group by (namespace) (count_over_time(ALERTS{alertname="DataVectorServerLostModel", alertstate="firing"}[2h]))
        eval_time: 70m
        exp_samples: [{labels: '{namespace="lost"}', value: 1}]
