# Alerting rules, which Prometheus can load as they are; see docs/monitoring.md.
# A component is identified by its scrape job, such as datavector-receiver. `runbook` is a page of the manual.
# The chart adds the namespace of its release to each selector with braces, also to empty ones. Selectors without braces
# are about agents, servers and certificates, which may be in any namespace.
# `for` restarts whenever a label of the result changes or the series has a gap. So alerts aggregate away labels that
# change while a fault lasts (reason, outcome, instance), and those that wait long bridge a restart with *_over_time.
groups:
  - name: datavector-availability
    rules:
      - alert: DataVectorReceiverDown
        expr: >-
          (0 * max by (namespace, job) (last_over_time(up{job="datavector-receiver"}[1d]))
          or absent_over_time(up{job="datavector-receiver"}[1d]))
          unless max by (namespace, job) (up{job="datavector-receiver"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The DataVector receiver cannot be reached.
          description: >-
            Prometheus has not reached the receiver in namespace {{ $labels.namespace }} for 5 minutes; hospitals can
            neither upload nor withdraw, and their agents keep retrying. Check why its Pod is not running: `kubectl -n
            {{ $labels.namespace }} describe pods -l app.kubernetes.io/name=datavector-receiver`. If it is running,
            check what blocks Prometheus from its metrics port.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorOperatorDown
        # Without Kubernetes there is no operator: the receiver's process runs the reconciler.
        expr: >-
          (0 * max by (namespace, job) (last_over_time(up{job="datavector-operator"}[1d]))
          or absent_over_time(up{job="datavector-operator"}[1d])
          unless on () datavector_reconcile_rounds_total{job="datavector-receiver"})
          unless max by (namespace, job) (up{job="datavector-operator"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The DataVector operator cannot be reached.
          description: >-
            Prometheus has not reached the operator in namespace {{ $labels.namespace }} for 5 minutes; nothing is
            merged, withdrawn vectors are not deleted, and the deny list is not updated. Uploads continue. Check why its
            Pod is not running: `kubectl -n {{ $labels.namespace }} describe pods -l
            app.kubernetes.io/name=datavector-operator`.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorServingDown
        expr: >-
          min by (namespace, job) (up{job="datavector-serving"}) == 0
          or 0 * max by (namespace, job) (last_over_time(up{job="datavector-serving"}[1d]))
          unless on (namespace, job) up{job="datavector-serving"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A DataVector inference server cannot be reached.
          description: >-
            For 5 minutes Prometheus has not reached one of the replicas of datavector serve in namespace
            {{ $labels.namespace }}, or none is left; requests to it get no prediction. Check why its Pod
            is not running: `kubectl -n {{ $labels.namespace }} describe pods -l
            app.kubernetes.io/name=datavector-serving`. If it was turned off on purpose, this alert ends within a day.
          runbook: docs/troubleshooting.md#serving

  - name: datavector-receiver
    rules:
      - alert: DataVectorInboxWaiting
        expr: max by (namespace, job) (datavector_receiver_inbox{}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Uploaded vectors are not being registered by the operator.
          description: >-
            {{ $value }} vectors in namespace {{ $labels.namespace }} are safe on the volume, but have had no DataVector
            resource for 5 minutes, and are not merged. See `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-operator`: the operator is not running, cannot reach the API server, or
            its Role lacks a permission.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorCallsRefused
        expr: >-
          sum by (namespace, job, reason) (increase(
          datavector_receiver_refused_calls_total{reason!~"NotReady|DiskFull|InternalError"}[1h])) > 50
        labels: {severity: warning}
        annotations:
          summary: The receiver rejects unusually many calls.
          description: >-
            {{ $value | humanize }} calls in namespace {{ $labels.namespace }} ended with {{ $labels.reason }} within an
            hour. The receiver's log shows the caller and the error: `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-receiver --tail=-1 --since=1h | grep {{ $labels.reason }}`. Each line has
            hospital= and error=. CertificateError and Denied: a client keeps retrying with an expired, foreign or
            denied certificate; ask its hospital before you renew anything. QuotaExceeded: a hospital exceeds limits.*.
          runbook: docs/troubleshooting.md#error-classes
      - alert: DataVectorCallsFailed
        # increase() misses a counter's first sample, so a new series counts too.
        expr: >-
          sum by (namespace, job, reason) (
          increase(datavector_receiver_refused_calls_total{reason=~"DiskFull|InternalError"}[15m]) > 0
          or (datavector_receiver_refused_calls_total{reason=~"DiskFull|InternalError"}
          unless datavector_receiver_refused_calls_total{} offset 15m))
        labels: {severity: critical}
        annotations:
          summary: Calls from hospitals fail because of a fault in the receiver.
          description: >-
            Calls in namespace {{ $labels.namespace }} ended with {{ $labels.reason }} in the last 15 minutes. DiskFull:
            raise the chart's value store.size and upgrade the release; agents will retry. InternalError: the receiver's
            log has the call, then the exception: `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-receiver --tail=-1 --since=1h | grep -B 1 -A 40 Traceback`. An OSError
            points to the volume; anything else is probably a bug in DataVector: report it with these lines.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorUploadsInterrupted
        expr: sum by (namespace, job) (increase(datavector_receiver_uploads_total{outcome="interrupted"}[1h])) > 20
        labels: {severity: warning}
        annotations:
          summary: Unusually many uploads are interrupted.
          description: >-
            {{ $value | humanize }} uploads in namespace {{ $labels.namespace }} were interrupted within an hour. They
            resume, so nothing is lost, but something is cutting connections. Compare the lines of `kubectl -n
            {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-receiver --tail=-1 --since=1h | grep
            interrupted`. Always the same hospital=: its network or proxy. Always the same seconds= or bytes=: a limit of
            the proxy or load balancer in front of the receiver. All at once: the receiver restarted (`kubectl -n
            {{ $labels.namespace }} get pods`).
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorVisitsRefused
        # The first refusal creates the counter and so has no increase. Prometheus extrapolates a single later one to 1.01.
        expr: sum by (namespace, job) (increase(datavector_receiver_visits_total{left="refusal"}[1d])) > 1.5
        labels: {severity: warning}
        annotations:
          summary: Hospitals decline to evaluate releases.
          description: >-
            Hospitals in namespace {{ $labels.namespace }} have declined {{ $value | humanize }} evaluations within a
            day because their settings forbid them, so these releases are not validated there. The reasons: `kubectl -n
            {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-receiver --tail=-1 --since=24h | grep
            refusal`. A release that is too far from the base model indicates an outlier vector, or a modified
            store: `kubectl -n {{ $labels.namespace }} describe datavectors`.
          runbook: docs/privacy.md#what-leaves-a-hospital
      - alert: DataVectorHospitalAway
        # The chart sets these days: prometheusRule.hospitalAwayDays.
        expr: >-
          time() - max by (namespace, job, hospital)
          (last_over_time(datavector_receiver_hospital_last_seen_timestamp_seconds{}[3m])) > 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The hospital {{ $labels.hospital }} has stopped connecting.
          description: >-
            {{ $labels.hospital }} last called the receiver in namespace {{ $labels.namespace }}
            {{ $value | humanizeDuration }} ago. Its vector stays merged. Ask whether its agent still runs, and whether
            its certificate is valid. `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-receiver --tail=-1 | grep {{ $labels.hospital }}` shows each call that was
            refused. If the hospital has left permanently, put it on the deny list, which ends this alert.
          runbook: docs/operate-the-aggregator.md#deny-list

  - name: datavector-operator
    rules:
      - alert: DataVectorDefinitionsOutdated
        expr: max by (namespace, job) (datavector_operator_definitions_outdated{}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The cluster's DataVector CRDs are older than the operator.
          description: >-
            The operator in namespace {{ $labels.namespace }} is paused until they are upgraded: nothing is merged, and
            withdrawn vectors are not erased. Install the CRDs of the operator's version (helm upgrade --install
            --take-ownership datavector-crds charts/crds --namespace default; with Helm 4, add --force-conflicts).
          runbook: docs/upgrading.md#aggregator-in-kubernetes
      - alert: DataVectorReconcileFailing
        expr: >-
          sum by (namespace, job) (
          increase(datavector_reconcile_rounds_total{outcome=~"faults|failed"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Reconciliation keeps failing.
          description: >-
            For 10 minutes rounds of reconciliation in namespace {{ $labels.namespace }} have ended with
            errors. What failed is in the column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get
            mergepolicies`, and in the operator's log: `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-operator --tail=99 | grep "trying again"`. The operator retries every 10
            seconds; other policies are not affected.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorNothingSettles
        # An operator that is waiting for the Lease, or hangs, has no rounds at all.
        expr: >-
          (max by (namespace, job) (up{job="datavector-operator"}) == 1 or sum by (namespace, job) (
          increase(datavector_reconcile_rounds_total{outcome=~"faults|failed"}[30m])) > 0)
          unless sum by (namespace, job) (
          increase(datavector_reconcile_rounds_total{outcome="settled"}[30m])) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: No reconciliation has succeeded for half an hour or more.
          description: >-
            Nothing is known to be merged, revoked or deleted in namespace {{ $labels.namespace }}: withdrawn data may
            stay in models. Read the last lines of `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-operator`. "trying again": the line names the fault, and what to do.
            "another operator": the namespace has two Helm releases; uninstall one. No output for minutes: the operator
            hangs, usually on its volume; delete its Pod (`kubectl -n {{ $labels.namespace }} delete pods -l
            app.kubernetes.io/name=datavector-operator`).
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorDenyListUnclear
        expr: max by (namespace, job) (datavector_policy_trouble{reason="DenyListUnclear"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The deny list is missing or invalid.
          description: >-
            The deny list of namespace {{ $labels.namespace }} is missing, so all clients are denied, or has an invalid
            line, so a client that should be denied may get in. The policies' condition Guarded names the line
            (`kubectl -n {{ $labels.namespace }} describe mergepolicies`). Earlier entries stay denied.
          runbook: docs/security.md#deny-list
      - alert: DataVectorPolicyStopped
        expr: >-
          max by (namespace, job, policy)
          (last_over_time(datavector_policy_trouble{reason=~"InvalidMethod|BaseModelMissing|Retired"}[3m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A policy cannot merge as it is written.
          description: >-
            The policy {{ $labels.policy }} in namespace {{ $labels.namespace }} merges nothing: its method is invalid,
            or its base model is missing or retired. `kubectl -n {{ $labels.namespace }} describe mergepolicy
            {{ $labels.policy }}` says what to do.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorConsentUnconfirmed
        expr: >-
          max by (namespace, job, policy)
          (last_over_time(datavector_policy_trouble{reason="HospitalsNotHeard"}[3m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: After a restore, models wait for hospitals' withdrawals.
          description: >-
            The store of namespace {{ $labels.namespace }} was restored, and nobody gets a model of policy
            {{ $labels.policy }} until each of its contributors has connected. The condition ConsentConfirmed names
            them, and says what to do: `kubectl -n {{ $labels.namespace }} describe mergepolicy {{ $labels.policy }}`.
          runbook: docs/backup-and-restore.md#what-a-restore-loses
      - alert: DataVectorStoreHasNoRoom
        expr: max by (namespace, job) (datavector_policy_trouble{reason="DiskFull"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The store has no room for another vector.
          description: >-
            Uploads to namespace {{ $labels.namespace }} are rejected; hospitals keep their vectors. Withdrawals still
            work, using reserved space. Raise the chart's value store.size and upgrade the release now;
            agents will retry.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorMergeStuck
        expr: max by (namespace, job, policy) (last_over_time(datavector_merge_trouble{}[3m])) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: A merge cannot start, or fails repeatedly.
          description: >-
            The newest version of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} has been stuck for
            15 minutes. New vectors are not reaching a model, and after a withdrawal there may be no model at all.
            The column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get mergepolicies` says
            why; problems with memory, nodes, quotas or the image are fixed in the policy's spec.job.
          runbook: docs/operate-the-aggregator.md#merge-jobs
      - alert: DataVectorModelLost
        # DataVectorNoModel covers policies that have had no model for longer than this window.
        expr: >-
          max by (namespace, job, policy) (last_over_time(datavector_policy_served{}[3m])) == 0
          and max by (namespace, job, policy) (max_over_time(datavector_policy_served{}[8d:5m])) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: A policy has lost its model.
          description: >-
            Clients of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} had a model, and have had none
            for 15 minutes: servers reject requests. After a withdrawal, a cohort must train again. The column
            WAITING-FOR of `kubectl -n {{ $labels.namespace }} get mergepolicies` shows which hospitals are needed:
            ask these hospitals to run their agents.
          runbook: docs/operate-the-aggregator.md#status
      - alert: DataVectorModelNotLoaded
        # Fewer servers have a policy's model than are running. A server has a confirmation time for each loaded model.
        # The chart narrows the first selector to its value serving.policy.
        expr: >-
          max by (namespace, policy) (datavector_policy_served{policy=~".+"})
          * on (namespace) group_left () count by (namespace) (up{job="datavector-serving"} == 1)
          > (
            count by (namespace, policy) (label_replace(
              datavector_serving_confirmed_timestamp_seconds{job="datavector-serving"}, "policy", "$1", "model", "(.+)"
            ))
            or 0 * max by (namespace, policy) (datavector_policy_served{})
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A policy has a model, but an inference server has not loaded it.
          description: >-
            A server in namespace {{ $labels.namespace }} rejects requests for policy {{ $labels.policy }}, whose status
            says that a model is available. Its log says why: `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-serving`. If the log names no cause, delete its Pod.
          runbook: docs/troubleshooting.md#serving
      - alert: DataVectorApprovalWaiting
        expr: max by (namespace, job, policy) (last_over_time(datavector_versions_at_gate{waits_for="person"}[3m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A new model waits for a person's approval.
          description: >-
            Clients of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} do not get its newest model
            until a person approves it. `kubectl -n {{ $labels.namespace }} get modelversions -o wide` shows it as
            Ready, with AtGate in the column GATE. To approve VERSION: `kubectl -n {{ $labels.namespace }} patch mergepolicy
            {{ $labels.policy }} --type=merge -p '{"spec":{"gate":{"approved":"VERSION","approvedBy":"YOUR NAME"}}}'`.
          runbook: docs/coordinate-hospitals.md#release-gate
      - alert: DataVectorGateHolds
        expr: max by (namespace, job, policy) (last_over_time(datavector_versions_at_gate{waits_for="figures"}[1h])) > 0
        for: 3d
        labels: {severity: warning}
        annotations:
          summary: A new model has been held back for 3 days.
          description: >-
            Clients of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} do not get its newest model. Its
            condition Served (`kubectl -n {{ $labels.namespace }} describe modelversions`) says which metric is missing,
            or how many hospitals must still evaluate it. Ask them to run their agents, or approve the version as it is. A
            policy without spec.gate holds a version back until it has thresholds; otherwise check the gate's criteria.
          runbook: docs/coordinate-hospitals.md#release-gate
      - alert: DataVectorNoModel
        expr: >-
          time() - max by (namespace, job, policy)
          (last_over_time(datavector_policy_waiting_since_timestamp_seconds{}[3m])) > 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A policy has had no model for more than a week.
          description: >-
            Clients get no release of policy {{ $labels.policy }} in namespace {{ $labels.namespace }}, for
            {{ $value | humanizeDuration }} now. The column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get
            mergepolicies` says what it is waiting for: ask the hospitals that it names, or lower trigger.minHospitals.
          runbook: docs/operate-the-aggregator.md#status
      - alert: DataVectorErasureDue
        expr: >-
          min by (namespace, job, policy)
          (last_over_time(datavector_erasure_deadline_timestamp_seconds{}[3m])) < time() + 3 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A patient's erasure is about to revoke the served model.
          description: >-
            Clients of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} lose their model at
            {{ $value | humanizeTimestamp }}, unless a new one is served by then. The column WAITING-FOR of `kubectl -n
            {{ $labels.namespace }} get mergepolicies` says who is missing: ask them to connect daily. If the model is
            pinned, the policy's condition Pinned names the version that clients get instead.
          runbook: docs/erasure.md#what-an-erasure-costs
      - alert: DataVectorJobsFailing
        # The threshold is explained at DataVectorVisitsRefused.
        expr: sum by (namespace, job) (increase(datavector_operator_jobs_total{result="Failed"}[3h])) > 1.5
        labels: {severity: warning}
        annotations:
          summary: Merge Jobs fail repeatedly.
          description: >-
            {{ $value | humanize }} Jobs in namespace {{ $labels.namespace }} have failed within 3 hours, each after all
            its retries, so their versions are missing. The column MESSAGE of `kubectl -n {{ $labels.namespace }}
            get modelversions -o wide` says why; lack of memory or of a node is fixed in the policy's spec.job. The
            Job's log has details: `kubectl -n {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-job
            --tail=20`. Transient failures are retried indefinitely.
          runbook: docs/operate-the-aggregator.md#merge-jobs
      - alert: DataVectorVersionFailed
        expr: max by (namespace, job) (datavector_versions{phase="Failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Model versions are Failed.
          description: >-
            {{ $value }} versions in namespace {{ $labels.namespace }} have failed because of their inputs. The
            message has the cause (`kubectl -n {{ $labels.namespace }} describe modelversions`). After fixing it, delete
            the ModelVersion: it is rebuilt if its inputs are still current. Deleting an obsolete one also
            ends this alert.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorQuarantined
        expr: max by (namespace, job) (datavector_operator_objects{kind="DataVector", state="Quarantined"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: An outlier vector is quarantined and needs review.
          description: >-
            {{ $value }} DataVectors in namespace {{ $labels.namespace }} are quarantined and are not merged. The
            condition gives the reason and the value (`kubectl -n {{ $labels.namespace }} describe datavectors`). Ask the
            hospital; then set spec.accepted to true, or have it withdraw the vector and send another.
          runbook: docs/coordinate-hospitals.md#quarantine
      - alert: DataVectorFilesMissing
        expr: >-
          max by (namespace, job)
          (last_over_time(datavector_operator_objects{kind="DataVector", state="Missing"}[3m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: DataVector objects have no file in the store.
          description: >-
            {{ $value }} DataVectors in namespace {{ $labels.namespace }} have no file: they were created by hand, or the
            volume lost it. They are not merged. Restore the volume, have the hospital upload again, or delete them.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorUpdateStuck
        expr: >-
          time() - max by (namespace, job, policy)
          (last_over_time(datavector_update_step_since_timestamp_seconds{}[3m])) > 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: An update of a model has been at one step for more than two weeks.
          description: >-
            The update of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} has been at one step
            for {{ $value | humanizeDuration }}. `kubectl -n {{ $labels.namespace }} describe
            mergepolicy {{ $labels.policy }}` names the hospitals that it waits for, and those that decline: ask them to
            check their agents. A step that lacks enough vectors goes on waiting after its deadline.
          runbook: docs/operate-the-aggregator.md#status

      - alert: DataVectorBackupOld
        # The chart sets these hours: prometheusRule.backupHours.
        expr: >-
          time() - max by (namespace, job)
          (last_over_time(datavector_operator_backup_timestamp_seconds{}[3m])) > 2 * 3600
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The last backup of the store is old, or there is none.
          description: >-
            The store of namespace {{ $labels.namespace }} was last backed up {{ $value | humanizeDuration }} ago. Losing
            the volume now would lose everything since, including withdrawals. The last Job's log says why: `kubectl -n
            {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-backup --tail=20`; if there is no Job, see
            `kubectl -n {{ $labels.namespace }} describe cronjobs`.
          runbook: docs/backup-and-restore.md#backup-in-kubernetes

  # At hospitals, and wherever else releases are fetched.
  - name: datavector-agent
    rules:
      - alert: DataVectorRevokedReleaseHeld
        expr: max by (namespace, job) (datavector_agent_revoked_releases) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A revoked model is still on disk.
          description: >-
            {{ $value }} releases that the agent in namespace {{ $labels.namespace }} has fetched contain data that a
            hospital has withdrawn. Its log says STOP USING, and names the folder. Fetch a newer release there
            (datavector release fetch), or delete the folder.
          runbook: docs/troubleshooting.md#agent
      - alert: DataVectorRevokedReleaseAnswers
        expr: max by (namespace, job) (datavector_agent_revoked_release_answering) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Triton may still be serving a revoked model.
          description: >-
            A hospital has withdrawn its data from a model, and for a minute the Triton server in namespace
            {{ $labels.namespace }} has not confirmed unloading it. The log of datavector release fetch, which keeps
            retrying, says why (MAY STILL SERVE). If this does not resolve soon, stop that Triton server.
          runbook: docs/onnx.md#triton-and-kserve

  - name: datavector-serving
    rules:
      - alert: DataVectorServingStale
        expr: time() - datavector_serving_look_timestamp_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A server may still be serving a revoked model.
          description: >-
            {{ $labels.instance }} in namespace {{ $labels.namespace }} ({{ $labels.job }}) last scanned its releases
            {{ $value | humanizeDuration }} ago, so it still serves any model revoked since then. Restart it,
            in a cluster with `kubectl -n {{ $labels.namespace }} delete pods -l
            app.kubernetes.io/name=datavector-serving`. If that does not help, check the volume with the releases.
          runbook: docs/troubleshooting.md#serving
      - alert: DataVectorReleaseUnconfirmed
        # A server polls every few seconds. An agent does not poll while it trains.
        expr: >-
          time() - datavector_serving_confirmed_timestamp_seconds > 3600
          or time() - datavector_agent_last_look_timestamp_seconds > 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The aggregator has not confirmed for a long time that a model is still valid.
          description: >-
            {{ $labels.instance }} in namespace {{ $labels.namespace }} ({{ $labels.job }}) last heard from the
            aggregator {{ $value | humanizeDuration }} ago. If a hospital has withdrawn its data since then, the revoked
            model is still being served. The log there says why the aggregator is unreachable: a proxy, a firewall, a
            certificate, or an outage. Meanwhile, ask the aggregator's team whether the model is valid, or stop using it.
          runbook: docs/troubleshooting.md#serving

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

  # No `for`: the alerts name the instance, and the Pods of an agent in mode cronjob live for minutes.
  - name: datavector-certificates
    rules:
      - alert: DataVectorCertificateExpires
        expr: datavector_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: A DataVector certificate expires within 14 days.
          description: >-
            The certificate of {{ $labels.job }} ({{ $labels.instance }}, namespace {{ $labels.namespace }}) expires in
            {{ $value | humanizeDuration }}. Put a new one into its Secret; if cert-manager should renew it, find out why
            it has not: `kubectl -n {{ $labels.namespace }} describe certificates`.
          runbook: docs/certificates.md#renewal
      - alert: DataVectorCertificateExpiresVerySoon
        expr: datavector_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: A DataVector certificate expires within 2 days, or has expired.
          description: >-
            The certificate of {{ $labels.job }} ({{ $labels.instance }}, namespace {{ $labels.namespace }}) expires in
            {{ $value | humanizeDuration }}. After that its TLS connections fail, and the operator cannot sign a
            release. Put a new one into its Secret now.
          runbook: docs/certificates.md#renewal

  # These need the kubelet's volume metrics, which not every volume type provides.
  - name: datavector-store
    rules:
      - alert: DataVectorStoreNearlyFull
        expr: >-
          kubelet_volume_stats_available_bytes{persistentvolumeclaim=~".*store.*"}
          / kubelet_volume_stats_capacity_bytes{persistentvolumeclaim=~".*store.*"} < 0.15
          and on (namespace) last_over_time(datavector_receiver_inbox{}[1h])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The DataVector store is nearly full.
          description: >-
            {{ $value | humanizePercentage }} of {{ $labels.persistentvolumeclaim }} in namespace
            {{ $labels.namespace }} are left. Raise the chart's value store.size, or lower limits.vectorsPerHospital
            and the policies' historyLimit. Remove nothing from the volume by hand.
          runbook: docs/troubleshooting.md#aggregator
      - alert: DataVectorStoreFull
        expr: >-
          kubelet_volume_stats_available_bytes{persistentvolumeclaim=~".*store.*"}
          / kubelet_volume_stats_capacity_bytes{persistentvolumeclaim=~".*store.*"} < 0.03
          and on (namespace) last_over_time(datavector_receiver_inbox{}[1h])
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The DataVector store is full.
          description: >-
            {{ $value | humanizePercentage }} of {{ $labels.persistentvolumeclaim }} in namespace
            {{ $labels.namespace }} are left. Uploads and merges are failing, or about to. Withdrawals still work, using
            reserved space. No stored data is lost. Raise the chart's value store.size and upgrade the
            release now.
          runbook: docs/troubleshooting.md#aggregator
