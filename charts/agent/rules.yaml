# Alerting rules for the hospital's agent and server, which Prometheus can load as they are; see docs/monitoring.md.
# The chart adds the namespace of its release to each selector with braces.
groups:
  - name: datavector-hospital
    rules:
      - alert: DataVectorHospitalServerDown
        # Agent and server share a scrape job. A Pending Pod is no target, and shows only by its missing metrics.
        expr: >-
          max by (namespace, job) (up{container="serving"}) == 0
          or 0 * max by (namespace, job) (last_over_time(datavector_serving_look_timestamp_seconds{}[1d]))
          unless on (namespace, job) datavector_serving_look_timestamp_seconds{}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The hospital's inference server cannot be reached.
          description: >-
            Prometheus has not reached the server in namespace {{ $labels.namespace }} for 5 minutes; clients and the
            PACS get no predictions. Check why its Pod is not running: `kubectl -n {{ $labels.namespace }} describe pods
            -l app.kubernetes.io/component=serving`. If it was turned off on purpose, this alert ends within a day.
          runbook: docs/troubleshooting.md#serving
      - alert: DataVectorHospitalModelUnconfirmed
        expr: max by (namespace, job) (time() - datavector_serving_confirmed_timestamp_seconds{}) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The hospital's inference server no longer hears from the aggregator.
          description: >-
            The aggregator last confirmed the model in namespace {{ $labels.namespace }} {{ $value | humanizeDuration }}
            ago, so the server may be serving a revoked model. Its log says why: a proxy, a firewall, an outage, or the
            receiver's certificate. Meanwhile, ask the aggregator's team whether the model is valid.
          runbook: docs/troubleshooting.md#serving
      # This keeps the agent's last word while it is not running. NaN, from a fetcher or a damaged ledger, is no word.
      - record: job:datavector_agent_erasure_deadline:last
        expr: >-
          max by (namespace, job) (datavector_agent_erasure_deadline_timestamp_seconds{} >= 0)
          or last_over_time(job:datavector_agent_erasure_deadline:last{}[1d])
      - alert: DataVectorErasureUnconfirmed
        expr: job:datavector_agent_erasure_deadline:last{} > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The aggregator has not confirmed a patient's erasure.
          description: >-
            The agent in namespace {{ $labels.namespace }} has an erasure that is due by {{ $value | humanizeTimestamp }},
            and the aggregator has not confirmed that it keeps this deadline. Make sure that the agent runs, and reaches
            the aggregator; its log says what fails.
          runbook: docs/erasure.md#2-erase-the-patient

  # Both charts have this group. The counters move in steps of 20 requests.
  - name: datavector-predictions
    rules:
      - alert: DataVectorServerLostModel
        expr: >-
          max by (namespace, job) (last_over_time(datavector_serving_ready{}[3m])) == 0
          and max by (namespace, job) (max_over_time(datavector_serving_ready{}[30d])) == 1
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: An inference server has lost its model.
          description: >-
            {{ $labels.job }} in namespace {{ $labels.namespace }} had a model, and has had none for an hour: requests
            fail, and studies from a PACS wait. The server's log and its responses say why. Usually the model
            was revoked, or the aggregator has not confirmed it within --max-stale-days.
          runbook: docs/troubleshooting.md#serving
      - alert: DataVectorManyRefusals
        expr: >-
          (sum by (namespace, job, model, route)
          (increase(datavector_serving_results_total{status!="classified"}[6h])) >= 10)
          / sum by (namespace, job, model, route) (increase(datavector_serving_results_total{}[6h])) > 0.25
        labels: {severity: warning}
        annotations:
          summary: A model refuses many of its inputs.
          description: >-
            In 6 hours, {{ $value | humanizePercentage }} of the inputs to {{ $labels.model }} over {{ $labels.route }}
            in namespace {{ $labels.namespace }} were out of distribution or failed, and got no decision. Ask whether a
            scanner, an export or a forwarding rule has changed. `datavector predict --format table` on one of the
            images gives the reason.
          runbook: docs/monitoring.md#many-refusals
      - alert: DataVectorPositiveShareChanged
        # Compares the last 3 days with the 28 before. For x positives of n, Anscombe's asin(sqrt((x + 3/8) / (n + 3/4)))
        # has the standard error 0.5 / sqrt(n), whatever the share. The limit is 3.5 standard errors of the difference,
        # and at least 0.1 (from 10% to 17%), so that a busy server does not alert on a slight change.
        expr: >-
          abs(asin(sqrt((0.375 + sum by (namespace, job, model, version, class)
          (increase(datavector_serving_decisions_total{decision="positive"}[3d])))
          / (0.75 + sum by (namespace, job, model, version, class)
          (increase(datavector_serving_decisions_total{decision!="no_decision"}[3d])))))
          - asin(sqrt((0.375 + sum by (namespace, job, model, version, class)
          (increase(datavector_serving_decisions_total{decision="positive"}[28d] offset 3d)))
          / (0.75 + sum by (namespace, job, model, version, class)
          (increase(datavector_serving_decisions_total{decision!="no_decision"}[28d] offset 3d))))))
          > 0.1 > 3.5 * 0.5 * sqrt(1 / sum by (namespace, job, model, version, class)
          (increase(datavector_serving_decisions_total{decision!="no_decision"}[3d]))
          + 1 / sum by (namespace, job, model, version, class)
          (increase(datavector_serving_decisions_total{decision!="no_decision"}[28d] offset 3d)))
        labels: {severity: warning}
        annotations:
          summary: The share of positive decisions has left this server's baseline.
          description: >-
            In the last 3 days, {{ $labels.version }} in namespace {{ $labels.namespace }} was positive for
            {{ $labels.class }} clearly more or less often than before, so its decisions may be wrong. Ask whether a
            scanner, its software or the patients have changed, and run `datavector evaluate` on recent labelled images.
          runbook: docs/monitoring.md#changed-share-of-positives
