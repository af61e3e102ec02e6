# Unit tests of the alert rules: promtool test rules rules_test.yaml
rule_files: [../../charts/aggregator/rules.yaml]
evaluation_interval: 1m
tests:
  - name: receiver that cannot be scraped for 5 minutes - fires ReceiverDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 1 0x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorReceiverDown", alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorReceiverDown", alertstate="firing", severity="critical", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: receiver whose Pod is replaced - does not fire ReceiverDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 1x3 0 0 _x20
      - series: 'up{namespace="dv", job="datavector-receiver", instance="new-r"}'
        values: _x5 1x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorReceiverDown", alertstate="firing"}[4h])
        eval_time: 10m
        exp_samples: []
  - name: receiver that no job scrapes - fires ReceiverDown
    interval: 1m
    input_series:
      - series: 'up{job="other"}'
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorReceiverDown", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorReceiverDown", alertstate="firing", severity="critical", job="datavector-receiver"}'
            value: 1
  - name: one of two namespaces without its receiver - fires ReceiverDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 0x20
      - series: 'up{namespace="other", job="datavector-receiver", instance="r"}'
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorReceiverDown", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorReceiverDown", alertstate="firing", severity="critical", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: operator that cannot be scraped for 5 minutes - fires OperatorDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1 0x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorOperatorDown", alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorOperatorDown", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: operator whose Pod is replaced - does not fire OperatorDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1x3 0 0 _x20
      - series: 'up{namespace="dv", job="datavector-operator", instance="new-o"}'
        values: _x5 1x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorOperatorDown", alertstate="firing"}[4h])
        eval_time: 10m
        exp_samples: []
  - name: operator that no job scrapes - fires OperatorDown
    interval: 1m
    input_series:
      - series: 'up{job="other"}'
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorOperatorDown", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorOperatorDown", alertstate="firing", severity="critical", job="datavector-operator"}'
            value: 1
  - name: one of two namespaces without its operator - fires OperatorDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 0x20
      - series: 'up{namespace="other", job="datavector-operator", instance="o"}'
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorOperatorDown", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorOperatorDown", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: aggregator without a cluster, which has no operator - does not fire OperatorDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 1x30
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-receiver", instance="r", outcome="settled"}'
        values: 1x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorOperatorDown", alertstate="firing"}[4h])
        eval_time: 20m
        exp_samples: []
  - name: one of two servers that is down, and a namespace whose only one is gone - fires ServingDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-serving", instance="s"}'
        values: 0x30
      - series: 'up{namespace="dv", job="datavector-serving", instance="t"}'
        values: 1x30
      - series: 'up{namespace="other", job="datavector-serving", instance="u"}'
        values: 1x3 stale
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorServingDown", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorServingDown", alertstate="firing", severity="critical", job="datavector-serving", namespace="dv"}'
            value: 1
          - labels: 'ALERTS{alertname="DataVectorServingDown", alertstate="firing", severity="critical", job="datavector-serving", namespace="other"}'
            value: 1
  - name: server whose Pod is replaced, and an aggregator without servers - does not fire ServingDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-serving", instance="s"}'
        values: 1x3 0 stale
      - series: 'up{namespace="dv", job="datavector-serving", instance="t"}'
        values: _x3 1x30
      - series: 'up{namespace="other", job="datavector-receiver", instance="r"}'
        values: 1x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorServingDown", alertstate="firing"}[4h])
        eval_time: 20m
        exp_samples: []
  - name: inbox that does not empty - fires InboxWaiting
    interval: 1m
    input_series:
      - series: 'datavector_receiver_inbox{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 2x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorInboxWaiting", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorInboxWaiting", alertstate="firing", severity="warning", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: inbox that empties within minutes - does not fire InboxWaiting
    interval: 1m
    input_series:
      - series: 'datavector_receiver_inbox{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 0 3 2 1 0 0 5 0x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorInboxWaiting", alertstate="firing"}[4h])
        eval_time: 20m
        exp_samples: []
  - name: certificate that is refused every minute - fires CallsRefused
    interval: 1m
    input_series:
      - series: 'datavector_receiver_refused_calls_total{namespace="dv", job="datavector-receiver", instance="r", reason="CertificateError"}'
        values: 0+1x120
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCallsRefused", alertstate="firing"}
        eval_time: 61m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorCallsRefused", alertstate="firing", severity="warning", job="datavector-receiver", namespace="dv", reason="CertificateError"}'
            value: 1
  - name: some refusals, and agents that ask whether a release is ready - does not fire CallsRefused
    interval: 1m
    input_series:
      - series: 'datavector_receiver_refused_calls_total{namespace="dv", job="datavector-receiver", instance="r", reason="Denied"}'
        values: 0+1x10 10x120
      - series: 'datavector_receiver_refused_calls_total{namespace="dv", job="datavector-receiver", instance="r", reason="NotReady"}'
        values: 0+60x120
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorCallsRefused", alertstate="firing"}[4h])
        eval_time: 100m
        exp_samples: []
  - name: disk that is full for the first time - fires CallsFailed
    interval: 1m
    input_series:
      - series: 'datavector_receiver_refused_calls_total{namespace="dv", job="datavector-receiver", instance="r", reason="DiskFull"}'
        values: _x4 1x60
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCallsFailed", alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorCallsFailed", alertstate="firing", severity="critical", job="datavector-receiver", namespace="dv", reason="DiskFull"}'
            value: 1
  - name: another internal error, hours after the first - fires CallsFailed
    interval: 1m
    input_series:
      - series: 'datavector_receiver_refused_calls_total{namespace="dv", job="datavector-receiver", instance="r", reason="InternalError"}'
        values: 1x120 2x60
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCallsFailed", alertstate="firing"}
        eval_time: 122m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorCallsFailed", alertstate="firing", severity="critical", job="datavector-receiver", namespace="dv", reason="InternalError"}'
            value: 1
  - name: internal error that is long past - does not fire CallsFailed
    interval: 1m
    input_series:
      - series: 'datavector_receiver_refused_calls_total{namespace="dv", job="datavector-receiver", instance="r", reason="InternalError"}'
        values: _x10 1x120
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCallsFailed", alertstate="firing"}
        eval_time: 60m
        exp_samples: []
  - name: rejections caused by clients - does not fire CallsFailed
    interval: 1m
    input_series:
      - series: 'datavector_receiver_refused_calls_total{namespace="dv", job="datavector-receiver", instance="r", reason="CertificateError"}'
        values: 0+9x60
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorCallsFailed", alertstate="firing"}[4h])
        eval_time: 10m
        exp_samples: []
  - name: uploads that are interrupted every other minute - fires UploadsInterrupted
    interval: 1m
    input_series:
      - series: 'datavector_receiver_uploads_total{namespace="dv", job="datavector-receiver", instance="r", outcome="interrupted"}'
        values: 0+0.5x120
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorUploadsInterrupted", alertstate="firing"}
        eval_time: 61m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorUploadsInterrupted", alertstate="firing", severity="warning", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: few interruptions among many uploads - does not fire UploadsInterrupted
    interval: 1m
    input_series:
      - series: 'datavector_receiver_uploads_total{namespace="dv", job="datavector-receiver", instance="r", outcome="interrupted"}'
        values: 0+0.1x120
      - series: 'datavector_receiver_uploads_total{namespace="dv", job="datavector-receiver", instance="r", outcome="committed"}'
        values: 0+5x120
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorUploadsInterrupted", alertstate="firing"}[4h])
        eval_time: 61m
        exp_samples: []
  - name: hospitals that refuse to evaluate releases - fires VisitsRefused
    interval: 1m
    input_series:
      - series: 'datavector_receiver_visits_total{namespace="dv", job="datavector-receiver", instance="r", left="refusal"}'
        values: _x4 1x9 2x9 4x60
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorVisitsRefused", alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorVisitsRefused", alertstate="firing", severity="warning", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: one refusal among hospitals that upload evaluations - does not fire VisitsRefused
    interval: 1m
    input_series:
      - series: 'datavector_receiver_visits_total{namespace="dv", job="datavector-receiver", instance="r", left="refusal"}'
        values: _x4 1x60
      - series: 'datavector_receiver_visits_total{namespace="dv", job="datavector-receiver", instance="r", left="counts"}'
        values: 0+1x60
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorVisitsRefused", alertstate="firing"}[4h])
        eval_time: 60m
        exp_samples: []
  - name: hospital that last connected 31 days ago, and one that connected last week - fires HospitalAway
    interval: 1m
    input_series:
      - series: 'datavector_receiver_hospital_last_seen_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r", hospital="north"}'
        values: -2678400x90
      - series: 'datavector_receiver_hospital_last_seen_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r", hospital="south"}'
        values: -604800x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorHospitalAway", alertstate="firing"}
        eval_time: 61m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorHospitalAway", alertstate="firing", severity="warning", job="datavector-receiver", namespace="dv", hospital="north"}'
            value: 1
  - name: hospital whose agent reconnects after a restore - does not fire HospitalAway
    interval: 1m
    input_series:
      - series: 'datavector_receiver_hospital_last_seen_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r", hospital="north"}'
        values: -2678400x5 300x90
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorHospitalAway", alertstate="firing"}[4h])
        eval_time: 90m
        exp_samples: []
  - name: CRDs that stay outdated - fires DefinitionsOutdated
    interval: 1m
    input_series:
      - series: 'datavector_operator_definitions_outdated{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1x10
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorDefinitionsOutdated", alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorDefinitionsOutdated", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: current CRDs - does not fire DefinitionsOutdated
    interval: 1m
    input_series:
      - series: 'datavector_operator_definitions_outdated{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1 0x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorDefinitionsOutdated", alertstate="firing"}[4h])
        eval_time: 10m
        exp_samples: []
  - name: persistent reconcile error - fires ReconcileFailing
    interval: 1m
    input_series:
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="faults"}'
        values: 0+6x60
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="settled"}'
        values: 0x60
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorReconcileFailing", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorReconcileFailing", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: transient reconcile error - does not fire ReconcileFailing
    interval: 1m
    input_series:
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="faults"}'
        values: 0+6x3 18x60
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="settled"}'
        values: 0+1x60
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorReconcileFailing", alertstate="firing"}[4h])
        eval_time: 20m
        exp_samples: []
  - name: hour in which every round fails - fires NothingSettles
    interval: 1m
    input_series:
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="failed"}'
        values: 0+6x90
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1x90
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="settled"}'
        values: 7x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorNothingSettles", alertstate="firing"}
        eval_time: 62m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorNothingSettles", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: aggregator without a cluster whose rounds all fail - fires NothingSettles
    interval: 1m
    input_series:
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-receiver", instance="r", outcome="faults"}'
        values: 0+6x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorNothingSettles", alertstate="firing"}
        eval_time: 62m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorNothingSettles", alertstate="firing", severity="critical", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: operator that is on standby - fires NothingSettles
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorNothingSettles", alertstate="firing"}
        eval_time: 62m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorNothingSettles", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: one policy's fault among rounds that settle - does not fire NothingSettles
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1x90
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="faults"}'
        values: 0+6x90
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="settled"}'
        values: 0+1x90
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorNothingSettles", alertstate="firing"}[4h])
        eval_time: 62m
        exp_samples: []
  - name: operator with nothing to do - does not fire NothingSettles
    interval: 1m
    input_series:
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="faults"}'
        values: 3x90
      - series: 'up{namespace="dv", job="datavector-operator", instance="o"}'
        values: 1x90
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="settled"}'
        values: 7x9 8x9 9x9 10x9 11x9 12x9 13x9 14x9 15x9
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorNothingSettles", alertstate="firing"}[4h])
        eval_time: 62m
        exp_samples: []
  - name: merge that fails again every half hour - fires JobsFailing
    interval: 1m
    input_series:
      - series: 'datavector_operator_jobs_total{namespace="dv", job="datavector-operator", instance="o", result="Failed", reason="BackoffLimitExceeded"}'
        values: _x9 1x29 2x29 3x29 4x29 5x200
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorJobsFailing", alertstate="firing"}
        eval_time: 170m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorJobsFailing", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: one failure among Jobs that succeed - does not fire JobsFailing
    interval: 1m
    input_series:
      - series: 'datavector_operator_jobs_total{namespace="dv", job="datavector-operator", instance="o", result="Failed", reason="BackoffLimitExceeded"}'
        values: _x9 1x200
      - series: 'datavector_operator_jobs_total{namespace="dv", job="datavector-operator", instance="o", result="Complete", reason="Complete"}'
        values: 0+1x200
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorJobsFailing", alertstate="firing"}[4h])
        eval_time: 170m
        exp_samples: []
  - name: one more failure and one more refusal, long after the first, evaluated between two scrapes - does not fire JobsFailing or VisitsRefused
    interval: 7m
    input_series:
      - series: 'datavector_operator_jobs_total{namespace="dv", job="datavector-operator", instance="o", result="Failed", reason="BackoffLimitExceeded"}'
        values: 1x40 2x60
      - series: 'datavector_receiver_visits_total{namespace="dv", job="datavector-receiver", instance="r", left="refusal"}'
        values: 1x220 2x60
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"DataVectorJobsFailing|DataVectorVisitsRefused", alertstate="firing"}[1d])
        eval_time: 30h
        exp_samples: []
  - name: backups every ten minutes - does not fire BackupOld
    interval: 1m
    input_series:
      - series: 'datavector_operator_backup_timestamp_seconds{namespace="dv", job="datavector-operator", instance="o"}'
        values: 0+60x200
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorBackupOld", alertstate="firing"}
        eval_time: 140m
        exp_samples: []
  - name: backup that is two hours old, and one that is not - fires BackupOld
    interval: 1m
    input_series:
      - series: 'datavector_operator_backup_timestamp_seconds{namespace="dv", job="datavector-operator", instance="o"}'
        values: 0x200
      - series: 'datavector_operator_backup_timestamp_seconds{namespace="other", job="datavector-operator", instance="o"}'
        values: 0+60x200
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorBackupOld", alertstate="firing"}
        eval_time: 140m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorBackupOld", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: version that has failed - fires VersionFailed
    interval: 1m
    input_series:
      - series: 'datavector_versions{namespace="dv", job="datavector-receiver", instance="r", phase="Failed"}'
        values: 1x9
      - series: 'datavector_versions{namespace="dv", job="datavector-receiver", instance="r", phase="Ready"}'
        values: 3x9
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorVersionFailed", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorVersionFailed", alertstate="firing", severity="warning", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: versions that are Ready, superseded or revoked - does not fire VersionFailed
    interval: 1m
    input_series:
      - series: 'datavector_versions{namespace="dv", job="datavector-receiver", instance="r", phase="Failed"}'
        values: 0x9
      - series: 'datavector_versions{namespace="dv", job="datavector-receiver", instance="r", phase="Ready"}'
        values: 3x9
      - series: 'datavector_versions{namespace="dv", job="datavector-receiver", instance="r", phase="Superseded"}'
        values: 3x9
      - series: 'datavector_versions{namespace="dv", job="datavector-receiver", instance="r", phase="Revoked"}'
        values: 1x9
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorVersionFailed", alertstate="firing"}[4h])
        eval_time: 9m
        exp_samples: []
  - name: quarantined vector - fires Quarantined
    interval: 1m
    input_series:
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Quarantined"}'
        values: 1x9
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorQuarantined", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorQuarantined", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: no quarantined vector - does not fire Quarantined
    interval: 1m
    input_series:
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Stored"}'
        values: 4x9
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorQuarantined", alertstate="firing"}[4h])
        eval_time: 9m
        exp_samples: []
  - name: vector without a file - fires FilesMissing
    interval: 1m
    input_series:
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Missing"}'
        values: 1x30
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Stored"}'
        values: 4x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorFilesMissing", alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorFilesMissing", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: vectors that are stored, withdrawn or erased - does not fire FilesMissing
    interval: 1m
    input_series:
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Stored"}'
        values: 4x30
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Withdrawn"}'
        values: 1x30
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Erased"}'
        values: 2x30
      - series: 'datavector_operator_objects{namespace="dv", job="datavector-operator", instance="o", kind="DataVector", state="Missing"}'
        values: 1x3 _x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorFilesMissing", alertstate="firing"}[4h])
        eval_time: 30m
        exp_samples: []
  - name: step that has lasted 15 days - fires UpdateStuck
    interval: 1m
    input_series:
      - series: 'datavector_update_step_since_timestamp_seconds{step="Retraining", namespace="dv", job="datavector-operator", instance="o", policy="brain-mri"}'
        values: -1296000+0x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorUpdateStuck", alertstate="firing"}
        eval_time: 61m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorUpdateStuck", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: step that has lasted 8 days - does not fire UpdateStuck
    interval: 1m
    input_series:
      - series: 'datavector_update_step_since_timestamp_seconds{step="Retraining", namespace="dv", job="datavector-operator", instance="o", policy="brain-mri"}'
        values: -691200+0x90
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorUpdateStuck", alertstate="firing"}[4h])
        eval_time: 61m
        exp_samples: []
  - name: deny list with an invalid line - fires DenyListUnclear
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="DenyListUnclear"}'
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorDenyListUnclear", alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorDenyListUnclear", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: deny list that is corrected within a minute - does not fire DenyListUnclear
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="DenyListUnclear"}'
        values: 1 stale
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorDenyListUnclear", alertstate="firing"}[4h])
        eval_time: 10m
        exp_samples: []
  - name: policy whose base model is missing - fires PolicyStopped
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="BaseModelMissing"}'
        values: 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorPolicyStopped", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorPolicyStopped", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: policy whose base model is retired - fires PolicyStopped
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="Retired"}'
        values: 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorPolicyStopped", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorPolicyStopped", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: policy that an error stops, which another alert covers - does not fire PolicyStopped
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="ApiForbidden"}'
        values: 1x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorPolicyStopped", alertstate="firing"}[4h])
        eval_time: 20m
        exp_samples: []
  - name: full store - fires StoreHasNoRoom
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="DiskFull"}'
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorStoreHasNoRoom", alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorStoreHasNoRoom", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: store that was full for a moment - does not fire StoreHasNoRoom
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="DiskFull"}'
        values: 1x3 stale
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorStoreHasNoRoom", alertstate="firing"}[4h])
        eval_time: 15m
        exp_samples: []
  - name: merge that cannot be scheduled - fires MergeStuck
    interval: 1m
    input_series:
      - series: 'datavector_merge_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="Unschedulable"}'
        values: 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorMergeStuck", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorMergeStuck", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: merge that waits for its image for some minutes - does not fire MergeStuck
    interval: 1m
    input_series:
      - series: 'datavector_merge_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="ImagePullBackOff"}'
        values: 1x9 _x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorMergeStuck", alertstate="firing"}[4h])
        eval_time: 30m
        exp_samples: []
  - name: policy that has lost its model, beside one that never had any - fires ModelLost
    interval: 1m
    input_series:
      - series: 'datavector_policy_served{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri"}'
        values: 1x9 0x300
      - series: 'datavector_policy_served{namespace="dv", job="datavector-operator", instance="o", policy="skin"}'
        values: 0x300
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorModelLost", alertstate="firing"}
        eval_time: 300m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorModelLost", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: policy whose next model comes minutes after a withdrawal - does not fire ModelLost
    interval: 1m
    input_series:
      - series: 'datavector_policy_served{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri"}'
        values: 1x9 0x9 1x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorModelLost", alertstate="firing"}[4h])
        eval_time: 40m
        exp_samples: []
  - name: version that needs manual approval - fires ApprovalWaiting
    interval: 1m
    input_series:
      - series: 'datavector_versions_at_gate{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", waits_for="person"}'
        values: 0 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorApprovalWaiting", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorApprovalWaiting", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: version that is approved within minutes, and one that hospitals must evaluate - does not fire ApprovalWaiting
    interval: 1m
    input_series:
      - series: 'datavector_versions_at_gate{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", waits_for="person"}'
        values: 0 1x9 0x30
      - series: 'datavector_versions_at_gate{namespace="dv", job="datavector-operator", instance="o", policy="skin", waits_for="figures"}'
        values: 1x40
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorApprovalWaiting", alertstate="firing"}[4h])
        eval_time: 40m
        exp_samples: []
  - name: policy without a model for eight days - fires NoModel
    interval: 1m
    input_series:
      - series: 'datavector_policy_waiting_since_timestamp_seconds{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri"}'
        values: -691200x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorNoModel", alertstate="firing"}
        eval_time: 62m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorNoModel", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: policy that waits for its second day - does not fire NoModel
    interval: 1m
    input_series:
      - series: 'datavector_policy_waiting_since_timestamp_seconds{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri"}'
        values: -90000x90
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorNoModel", alertstate="firing"}[4h])
        eval_time: 62m
        exp_samples: []
  - name: served model that an erasure revokes within three days, across a restart of the operator - fires ErasureDue
    interval: 1m
    input_series:
      - series: 'datavector_erasure_deadline_timestamp_seconds{namespace="dv", job="datavector-operator", instance="a", policy="brain-mri"}'
        values: 261000x50 stale
      - series: 'datavector_erasure_deadline_timestamp_seconds{namespace="dv", job="datavector-operator", instance="b", policy="brain-mri"}'
        values: _x53 261000x60
    promql_expr_test:
      # The last three days begin after 30 minutes.
      - expr: ALERTS{alertname="DataVectorErasureDue", alertstate="firing"}
        eval_time: 89m
        exp_samples: []
      - expr: ALERTS{alertname="DataVectorErasureDue", alertstate="firing"}
        eval_time: 92m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorErasureDue", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: distant deadline, and near ones whose model is replaced in time - does not fire ErasureDue
    interval: 1m
    input_series:
      - series: 'datavector_erasure_deadline_timestamp_seconds{namespace="dv", job="datavector-operator", instance="o", policy="distant"}'
        values: 2419200x120
      - series: 'datavector_erasure_deadline_timestamp_seconds{namespace="dv", job="datavector-operator", instance="o", policy="replaced"}'
        values: 86400x40 stale
      - series: 'datavector_erasure_deadline_timestamp_seconds{namespace="dv", job="datavector-operator", instance="o", policy="only-a-later-erasure-is-left"}'
        values: 86400x40 2419200x80
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorErasureDue", alertstate="firing"}[4h])
        eval_time: 2h
        exp_samples: []
  - name: revoked release in a folder - fires RevokedReleaseHeld
    interval: 1m
    input_series:
      - series: 'datavector_agent_revoked_releases{namespace="dv", job="datavector-agent", instance="a"}'
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorRevokedReleaseHeld", alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorRevokedReleaseHeld", alertstate="firing", severity="critical", job="datavector-agent", namespace="dv"}'
            value: 1
  - name: only valid releases - does not fire RevokedReleaseHeld
    interval: 1m
    input_series:
      - series: 'datavector_agent_revoked_releases{namespace="dv", job="datavector-agent", instance="a"}'
        values: 0x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorRevokedReleaseHeld", alertstate="firing"}[4h])
        eval_time: 3m
        exp_samples: []
  - name: Triton that does not unload a revoked release - fires RevokedReleaseAnswers
    interval: 1m
    input_series:
      - series: 'datavector_agent_revoked_release_answering{namespace="dv", job="datavector-agent", instance="a"}'
        values: 0 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorRevokedReleaseAnswers", alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorRevokedReleaseAnswers", alertstate="firing", severity="critical", job="datavector-agent", namespace="dv"}'
            value: 1
  - name: Triton that unloads a revoked release within a minute - does not fire RevokedReleaseAnswers
    interval: 1m
    input_series:
      - series: 'datavector_agent_revoked_release_answering{namespace="dv", job="datavector-agent", instance="a"}'
        values: 0 1 0x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorRevokedReleaseAnswers", alertstate="firing"}[4h])
        eval_time: 10m
        exp_samples: []
  - name: one of two serving Pods that has stopped polling the releases - fires ServingStale
    interval: 1m
    input_series:
      - series: 'datavector_serving_look_timestamp_seconds{namespace="dv", job="datavector-serving", instance="s"}'
        values: 0 60 120 120x10
      - series: 'datavector_serving_look_timestamp_seconds{namespace="dv", job="datavector-serving", instance="t"}'
        values: 0+60x13
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorServingStale", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorServingStale", alertstate="firing", severity="critical", instance="s", job="datavector-serving", namespace="dv"}'
            value: 1
  - name: one of two servers lacks a served model, both lack another, both have a third, and a fourth is not served - fires ModelNotLoaded
    interval: 1m
    input_series:
      - {series: 'up{namespace="dv", job="datavector-serving", instance="s"}', values: 1x10}
      - {series: 'up{namespace="dv", job="datavector-serving", instance="t"}', values: 1x10}
      - {series: 'datavector_policy_served{namespace="dv", job="datavector-operator", policy="brain"}', values: 1x10}
      - {series: 'datavector_policy_served{namespace="dv", job="datavector-operator", policy="liver"}', values: 1x10}
      - {series: 'datavector_policy_served{namespace="dv", job="datavector-operator", policy="lung"}', values: 1x10}
      - {series: 'datavector_policy_served{namespace="dv", job="datavector-operator", policy="skin"}', values: 0x10}
      - {series: 'datavector_policy_served{namespace="serverless", job="datavector-operator", policy="brain"}', values: 1x10}
      - {series: 'datavector_serving_confirmed_timestamp_seconds{namespace="dv", job="datavector-serving", instance="s", model="brain"}', values: 0+60x10}
      - {series: 'datavector_serving_confirmed_timestamp_seconds{namespace="dv", job="datavector-serving", instance="s", model="lung"}', values: 0+60x10}
      - {series: 'datavector_serving_confirmed_timestamp_seconds{namespace="dv", job="datavector-serving", instance="t", model="lung"}', values: 0+60x10}
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorModelNotLoaded", alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertname="DataVectorModelNotLoaded", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorModelNotLoaded", alertstate="firing", severity="critical", namespace="dv", policy="brain"}'
            value: 1
          - labels: 'ALERTS{alertname="DataVectorModelNotLoaded", alertstate="firing", severity="critical", namespace="dv", policy="liver"}'
            value: 1
  - name: serving Pod that polled half a minute before it was scraped - does not fire ServingStale
    interval: 1m
    input_series:
      - series: 'datavector_serving_look_timestamp_seconds{namespace="dv", job="datavector-serving", instance="s"}'
        values: -30+60x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorServingStale", alertstate="firing"}[4h])
        eval_time: 20m
        exp_samples: []
  - name: server that the aggregator last confirmed two hours ago, and an agent that last reached it two days ago - fires ReleaseUnconfirmed
    interval: 1m
    input_series:
      - series: 'datavector_serving_confirmed_timestamp_seconds{namespace="dv", job="datavector-serving", instance="s"}'
        values: -7200x30
      - series: 'datavector_agent_last_look_timestamp_seconds{namespace="dv", job="datavector-agent", instance="a"}'
        values: -172800x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorReleaseUnconfirmed", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorReleaseUnconfirmed", alertstate="firing", severity="warning", instance="s", job="datavector-serving", namespace="dv"}'
            value: 1
          - labels: 'ALERTS{alertname="DataVectorReleaseUnconfirmed", alertstate="firing", severity="warning", instance="a", job="datavector-agent", namespace="dv"}'
            value: 1
  - name: server that polls the aggregator every minute, and an agent that trains for hours - does not fire ReleaseUnconfirmed
    interval: 1m
    input_series:
      - series: 'datavector_serving_confirmed_timestamp_seconds{namespace="dv", job="datavector-serving", instance="s"}'
        values: 0+60x30
      - series: 'datavector_agent_last_look_timestamp_seconds{namespace="dv", job="datavector-agent", instance="a"}'
        values: -36000x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorReleaseUnconfirmed", alertstate="firing"}[4h])
        eval_time: 20m
        exp_samples: []
  - name: certificate with ten days left - fires CertificateExpires
    interval: 1m
    input_series:
      - series: 'datavector_certificate_expiry_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 864000x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCertificateExpires", alertstate="firing"}
        eval_time: 61m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorCertificateExpires", alertstate="firing", severity="warning", instance="r", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: certificate with three weeks left - does not fire CertificateExpires
    interval: 1m
    input_series:
      - series: 'datavector_certificate_expiry_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 1814400x90
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorCertificateExpires", alertstate="firing"}[4h])
        eval_time: 61m
        exp_samples: []
  - name: certificate with a day left - fires CertificateExpiresVerySoon
    interval: 1m
    input_series:
      - series: 'datavector_certificate_expiry_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 86400x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCertificateExpiresVerySoon", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorCertificateExpiresVerySoon", alertstate="firing", severity="critical", instance="r", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: certificate that has expired - fires CertificateExpiresVerySoon
    interval: 1m
    input_series:
      - series: 'datavector_certificate_expiry_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 60x90
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCertificateExpiresVerySoon", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorCertificateExpiresVerySoon", alertstate="firing", severity="critical", instance="r", job="datavector-receiver", namespace="dv"}'
            value: 1
  - name: certificate with ten days left - does not fire CertificateExpiresVerySoon
    interval: 1m
    input_series:
      - series: 'datavector_certificate_expiry_timestamp_seconds{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 864000x90
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorCertificateExpiresVerySoon", alertstate="firing"}[4h])
        eval_time: 61m
        exp_samples: []
  - name: store with 10% free - fires StoreNearlyFull
    interval: 1m
    input_series:
      - series: 'kubelet_volume_stats_available_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 100x30
      - series: 'kubelet_volume_stats_capacity_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 1000x30
      - series: 'datavector_receiver_inbox{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 0x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorStoreNearlyFull", alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorStoreNearlyFull", alertstate="firing", severity="warning", job="kubelet", namespace="dv", persistentvolumeclaim="dv-store"}'
            value: 1
  - name: store with 50% free, and an unrelated full volume - does not fire StoreNearlyFull
    interval: 1m
    input_series:
      - series: 'kubelet_volume_stats_available_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 500x30
      - series: 'kubelet_volume_stats_capacity_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 1000x30
      - series: 'kubelet_volume_stats_available_bytes{namespace="dv", persistentvolumeclaim="wiki", job="kubelet"}'
        values: 0x30
      - series: 'kubelet_volume_stats_capacity_bytes{namespace="dv", persistentvolumeclaim="wiki", job="kubelet"}'
        values: 1000x30
      - series: 'kubelet_volume_stats_available_bytes{namespace="other", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 0x30
      - series: 'kubelet_volume_stats_capacity_bytes{namespace="other", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 1000x30
      - series: 'datavector_receiver_inbox{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 0x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorStoreNearlyFull", alertstate="firing"}[4h])
        eval_time: 30m
        exp_samples: []
  - name: store with 1% free - fires StoreFull
    interval: 1m
    input_series:
      - series: 'kubelet_volume_stats_available_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 10x30
      - series: 'kubelet_volume_stats_capacity_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 1000x30
      - series: 'datavector_receiver_inbox{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 0x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorStoreFull", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorStoreFull", alertstate="firing", severity="critical", job="kubelet", namespace="dv", persistentvolumeclaim="dv-store"}'
            value: 1
  - name: store with 10% free - does not fire StoreFull
    interval: 1m
    input_series:
      - series: 'kubelet_volume_stats_available_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 100x30
      - series: 'kubelet_volume_stats_capacity_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 1000x30
      - series: 'datavector_receiver_inbox{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 0x30
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorStoreFull", alertstate="firing"}[4h])
        eval_time: 30m
        exp_samples: []
  - name: Job that is OOM-killed in a loop, with changing reasons and a gap - fires MergeStuck
    interval: 1m
    input_series:
      - series: 'datavector_merge_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="PodFailed"}'
        values: 1 1 stale _ 1 1 stale _ _ _ 1 1 stale _ 1 1 stale
      - series: 'datavector_merge_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="JobFailed"}'
        values: _ _ 1 1 stale _ 1 1 stale _ _ _ 1 1 stale _ 1
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorMergeStuck", alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorMergeStuck", alertstate="firing", severity="critical", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: rounds that end with faults and with failures alternately - fires ReconcileFailing
    interval: 1m
    input_series:
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="faults"}'
        values: 0+6x4 24x20
      - series: 'datavector_reconcile_rounds_total{namespace="dv", job="datavector-operator", instance="o", outcome="failed"}'
        values: 0x5 6+6x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorReconcileFailing", alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorReconcileFailing", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv"}'
            value: 1
  - name: policy that is stopped across a restart of the operator - fires PolicyStopped
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="InvalidMethod"}'
        values: 1x8 stale
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="new-o", policy="brain-mri", reason="BaseModelMissing"}'
        values: _x10 1x20
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorPolicyStopped", alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorPolicyStopped", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: servers that are replaced again and again, and never come up - fires ServingDown
    interval: 1m
    input_series:
      - series: 'up{namespace="dv", job="datavector-serving", instance="s"}'
        values: 0 0 stale
      - series: 'up{namespace="dv", job="datavector-serving", instance="t"}'
        values: _x3 0 0 0 stale
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorServingDown", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorServingDown", alertstate="firing", severity="critical", job="datavector-serving", namespace="dv"}'
            value: 1
  - name: certificate of an agent that runs for two minutes - fires CertificateExpires
    interval: 1m
    input_series:
      - series: 'datavector_certificate_expiry_timestamp_seconds{namespace="north", job="datavector-agent", instance="a"}'
        values: 864000 864000 stale
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorCertificateExpires", alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorCertificateExpires", alertstate="firing", severity="warning", instance="a", job="datavector-agent", namespace="north"}'
            value: 1
  - name: full store whose receiver no longer starts - fires StoreFull
    interval: 1m
    input_series:
      - series: 'kubelet_volume_stats_available_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 0x30
      - series: 'kubelet_volume_stats_capacity_bytes{namespace="dv", persistentvolumeclaim="dv-store", job="kubelet"}'
        values: 1000x30
      - series: 'datavector_receiver_inbox{namespace="dv", job="datavector-receiver", instance="r"}'
        values: 0 0 stale
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorStoreFull", alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorStoreFull", alertstate="firing", severity="critical", job="kubelet", namespace="dv", persistentvolumeclaim="dv-store"}'
            value: 1
  - name: hospital that does not reconnect after a restore - fires ConsentUnconfirmed
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="HospitalsNotHeard"}'
        values: 1x30
    promql_expr_test:
      - expr: ALERTS{alertname="DataVectorConsentUnconfirmed", alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - labels: 'ALERTS{alertname="DataVectorConsentUnconfirmed", alertstate="firing", severity="warning", job="datavector-operator", namespace="dv", policy="brain-mri"}'
            value: 1
  - name: hospitals that connect within minutes of a restore - does not fire ConsentUnconfirmed
    interval: 1m
    input_series:
      - series: 'datavector_policy_trouble{namespace="dv", job="datavector-operator", instance="o", policy="brain-mri", reason="HospitalsNotHeard"}'
        values: 1x5 stale
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="DataVectorConsentUnconfirmed", alertstate="firing"}[4h])
        eval_time: 30m
        exp_samples: []
