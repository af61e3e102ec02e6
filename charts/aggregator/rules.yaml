# Alerts for Prometheus as it is; docs/metrics.md says how they are loaded.
# They know a component by the job that scrapes it, such as datavector-receiver. `runbook` is a page of DataVector.
# The chart adds the namespace of its release to each selector with braces, also to empty ones. Selectors without braces
# are about agents, servers and certificates, which may be in any namespace.
# `for` starts again whenever a label of the result changes or the series has a gap. So alerts aggregate away labels that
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
            neither upload nor withdraw, and their agents keep trying. See why its Pod does not run: `kubectl -n
            {{ $labels.namespace }} describe pods -l app.kubernetes.io/name=datavector-receiver`. If it runs, look at
            what keeps Prometheus from its port of metrics.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorOperatorDown
        # An aggregator without a cluster reconciles itself.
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
            merged, withdrawn vectors are not erased, and the deny list stays as it is. Uploads go on. See why its Pod
            does not run: `kubectl -n {{ $labels.namespace }} describe pods -l
            app.kubernetes.io/name=datavector-operator`.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorServingDown
        expr: >-
          min by (namespace, job) (up{job="datavector-serving"}) == 0
          or 0 * max by (namespace, job) (last_over_time(up{job="datavector-serving"}[1d]))
          unless on (namespace, job) up{job="datavector-serving"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A server of models cannot be reached.
          description: >-
            For 5 minutes Prometheus has not reached one of the replicas of datavector serve in namespace
            {{ $labels.namespace }}, or none is left; requests to it get no prediction. See why its Pod
            does not run: `kubectl -n {{ $labels.namespace }} describe pods -l
            app.kubernetes.io/name=datavector-serving`. If it was turned off on purpose, this alert ends within a day.
          runbook: docs/kubernetes.md#answer-inside-the-cluster

  - name: datavector-receiver
    rules:
      - alert: DataVectorInboxWaiting
        expr: max by (namespace, job) (datavector_receiver_inbox{}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Vectors have arrived, and the operator does not take them in.
          description: >-
            {{ $value }} vectors in namespace {{ $labels.namespace }} are safe on the volume, but have had no object for
            5 minutes, and are not merged. See `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-operator`: the operator does not run, cannot reach the API server, or its
            Role lacks a right.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorCallsRefused
        expr: >-
          sum by (namespace, job, reason) (increase(
          datavector_receiver_refused_calls_total{reason!~"NotReady|DiskFull|InternalError"}[1h])) > 50
        labels: {severity: warning}
        annotations:
          summary: The receiver refuses unusually many calls.
          description: >-
            {{ $value | humanize }} calls in namespace {{ $labels.namespace }} ended with {{ $labels.reason }} within an
            hour. The receiver's log says whose, and what is wrong: `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-receiver --tail=-1 --since=1h | grep {{ $labels.reason }}`. Each line has
            hospital= and error=. CertificateError and Denied: an expired, foreign or denied certificate keeps trying;
            ask its hospital before you renew anything. QuotaExceeded: a hospital has outgrown limits.*.
          runbook: docs/errors.md#errors
      - alert: DataVectorCallsFailed
        # A counter that begins with 1 has had no increase yet: so what is new counts too.
        expr: >-
          sum by (namespace, job, reason) (
          increase(datavector_receiver_refused_calls_total{reason=~"DiskFull|InternalError"}[15m]) > 0
          or (datavector_receiver_refused_calls_total{reason=~"DiskFull|InternalError"}
          unless datavector_receiver_refused_calls_total{} offset 15m))
        labels: {severity: critical}
        annotations:
          summary: The receiver fails hospitals for a reason of its own.
          description: >-
            Calls in namespace {{ $labels.namespace }} ended with {{ $labels.reason }} in the last 15 minutes. DiskFull:
            raise the chart's value store.size and upgrade the release; agents send again. InternalError: the receiver's
            log has the call, then the exception: `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-receiver --tail=-1 --since=1h | grep -B 1 -A 40 Traceback`. An OSError is
            the volume's; anything else is probably a fault of DataVector: report it with these lines.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorUploadsInterrupted
        expr: sum by (namespace, job) (increase(datavector_receiver_uploads_total{outcome="interrupted"}[1h])) > 20
        labels: {severity: warning}
        annotations:
          summary: Unusually many uploads are interrupted.
          description: >-
            {{ $value | humanize }} uploads in namespace {{ $labels.namespace }} broke off within an hour. Each goes on
            from where it was, so nothing is lost, but something cuts them. Compare the lines of `kubectl -n
            {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-receiver --tail=-1 --since=1h | grep
            interrupted`. One hospital=: its own network or proxy. The same seconds= or bytes= in all: a limit of the
            proxy or load balancer before the receiver. All at one time: the receiver started anew (`kubectl -n
            {{ $labels.namespace }} get pods`).
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorVisitsRefused
        # More than one: the first refusal begins the counter, and so has no increase. Of a later one Prometheus makes 1.01.
        expr: sum by (namespace, job) (increase(datavector_receiver_visits_total{left="refusal"}[1d])) > 1.5
        labels: {severity: warning}
        annotations:
          summary: Hospitals refuse to look at releases.
          description: >-
            Hospitals in namespace {{ $labels.namespace }} have refused {{ $value | humanize }} looks within a day,
            because their own settings forbid them. So nobody tries these releases there. The reasons: `kubectl -n
            {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-receiver --tail=-1 --since=24h | grep
            refusal`. A release that is too far from the base model comes from a vector out of proportion, or from
            somebody who has changed the store: `kubectl -n {{ $labels.namespace }} describe datavectors`.
          runbook: docs/privacy.md#what-a-hospital-can-set
      - alert: DataVectorHospitalAway
        # The chart sets these days: prometheusRule.hospitalAwayDays.
        expr: >-
          time() - max by (namespace, job, hospital)
          (last_over_time(datavector_receiver_hospital_last_seen_timestamp_seconds{}[3m])) > 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The hospital {{ $labels.hospital }} stays away.
          description: >-
            {{ $labels.hospital }} last called the receiver in namespace {{ $labels.namespace }}
            {{ $value | humanizeDuration }} ago. Its vector stays merged. Ask whether its agent still runs, and whether
            its certificate is valid. `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-receiver --tail=-1 | grep {{ $labels.hospital }}` shows each call that was
            refused. If the hospital has left for good, refuse it, and this alert ends.
          runbook: docs/kubernetes.md#refuse-a-hospital

  - name: datavector-operator
    rules:
      - alert: DataVectorDefinitionsOutdated
        expr: max by (namespace, job) (datavector_operator_definitions_outdated{}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The cluster's definitions of DataVector's objects are older than the operator.
          description: >-
            The operator in namespace {{ $labels.namespace }} changes nothing until they fit: nothing is merged, and
            withdrawn vectors are not erased. Install the definitions of the operator's version (helm upgrade --install
            --take-ownership datavector-crds charts/crds --namespace default).
          runbook: docs/kubernetes.md#change-upgrade-roll-back
      - alert: DataVectorReconcileFailing
        expr: >-
          sum by (namespace, job) (
          increase(datavector_reconcile_rounds_total{outcome=~"faults|failed"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Something that is due cannot be done.
          description: >-
            For 10 minutes rounds of reconciliation in namespace {{ $labels.namespace }} have ended with
            errors. What failed is in the column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get
            mergepolicies`, and in the operator's log: `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-operator --tail=99 | grep "trying again"`. It is tried again every 10
            seconds; other policies go on.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorNothingSettles
        # An operator that waits for another one, or hangs, has no rounds at all.
        expr: >-
          (max by (namespace, job) (up{job="datavector-operator"}) == 1 or sum by (namespace, job) (
          increase(datavector_reconcile_rounds_total{outcome=~"faults|failed"}[30m])) > 0)
          unless sum by (namespace, job) (
          increase(datavector_reconcile_rounds_total{outcome="settled"}[30m])) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: No round of reconciliation has ended well for half an hour or more.
          description: >-
            Nothing is known to be merged, revoked or erased in namespace {{ $labels.namespace }}: withdrawn data may
            stay in models. Read the last lines of `kubectl -n {{ $labels.namespace }} logs -l
            app.kubernetes.io/name=datavector-operator`. "trying again": the line names the fault, and what to do.
            "another operator": the namespace has two releases; uninstall one. Nothing new for minutes: the operator
            hangs, mostly at its volume; delete its Pod (`kubectl -n {{ $labels.namespace }} delete pods -l
            app.kubernetes.io/name=datavector-operator`).
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorDenyListUnclear
        expr: max by (namespace, job) (datavector_policy_trouble{reason="DenyListUnclear"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The deny list is not understood.
          description: >-
            The deny list of namespace {{ $labels.namespace }} is absent, so everybody is denied, or has a line that
            means nobody, so somebody may come in who should not. The policies' condition Guarded names the line
            (`kubectl -n {{ $labels.namespace }} describe mergepolicies`). Who was denied before still is.
          runbook: docs/security.md#refuse-a-hospital
      - alert: DataVectorPolicyStopped
        expr: >-
          max by (namespace, job, policy)
          (last_over_time(datavector_policy_trouble{reason=~"InvalidMethod|BaseModelMissing"}[3m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A policy cannot be carried out as it is written.
          description: >-
            The policy {{ $labels.policy }} in namespace {{ $labels.namespace }} merges nothing: its method is invalid,
            or its base model is missing. The column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get
            mergepolicies` says what to do.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorConsentUnconfirmed
        expr: >-
          max by (namespace, job, policy)
          (last_over_time(datavector_policy_trouble{reason="HospitalsNotHeard"}[3m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: After a restore, hospitals have not confirmed their consent.
          description: >-
            The store of namespace {{ $labels.namespace }} was restored, and hospitals of policy {{ $labels.policy }}
            have not connected since the backup was made. If one of them withdrew after the backup, a revoked model is
            served. The condition ConsentConfirmed names them: `kubectl -n {{ $labels.namespace }} describe mergepolicy
            {{ $labels.policy }}`. Ask them to run their agents.
          runbook: docs/kubernetes.md#restore
      - alert: DataVectorStoreHasNoRoom
        expr: max by (namespace, job) (datavector_policy_trouble{reason="DiskFull"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The store has no room for another vector.
          description: >-
            Hospitals that send to namespace {{ $labels.namespace }} are refused, and keep what they have. Withdrawals
            still find room, which is kept for them. Raise the chart's value store.size and upgrade the release now;
            agents send again.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorMergeStuck
        expr: max by (namespace, job, policy) (last_over_time(datavector_merge_trouble{}[3m])) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: A merge cannot start, or fails again and again.
          description: >-
            The newest version of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} has not been made for
            15 minutes. What hospitals sent is not in any newer model, and after a withdrawal
            there may be none. The column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get mergepolicies` says
            why; want of memory or of a node, a quota and an image are cured in the policy's job.
          runbook: docs/recipes.md#what-a-policys-jobs-need
      - alert: DataVectorModelLost
        # DataVectorNoModel tells of policies that have had none for longer than that.
        expr: >-
          max by (namespace, job, policy) (last_over_time(datavector_policy_served{}[3m])) == 0
          and max by (namespace, job, policy) (max_over_time(datavector_policy_served{}[8d:5m])) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: A policy has lost its model.
          description: >-
            Clients of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} had a model, and have had none
            for 15 minutes: servers refuse to answer. Mostly a withdrawal has left too few hospitals. The column
            WAITING-FOR of `kubectl -n {{ $labels.namespace }} get mergepolicies` says for whom the next model waits:
            ask these hospitals to run their agents, or lower trigger.minHospitals.
          runbook: docs/kubernetes.md#a-models-life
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
          runbook: docs/policy.md#a-gate-before-readers
      - alert: DataVectorGateHolds
        expr: max by (namespace, job, policy) (last_over_time(datavector_versions_at_gate{waits_for="figures"}[1h])) > 0
        for: 3d
        labels: {severity: warning}
        annotations:
          summary: A new model has been held back for 3 days.
          description: >-
            Clients of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} do not get its newest model. The
            column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get mergepolicies` says which figure is missing,
            or how many hospitals must still try it. Ask them to run their agents, or approve the version as it is. A
            policy without spec.gate holds a version back until it has thresholds; in one with a gate, check its demands.
          runbook: docs/policy.md#a-gate-before-readers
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
            mergepolicies` says for what it waits: ask the hospitals that it names, or lower trigger.minHospitals.
          runbook: docs/kubernetes.md#a-models-life
      - alert: DataVectorJobsFailing
        # More than one, as above.
        expr: sum by (namespace, job) (increase(datavector_operator_jobs_total{result="Failed"}[3h])) > 1.5
        labels: {severity: warning}
        annotations:
          summary: Jobs fail again and again.
          description: >-
            {{ $value | humanize }} Jobs in namespace {{ $labels.namespace }} have failed within 3 hours, each after all
            its tries, and what they should make is missing. The column MESSAGE of `kubectl -n {{ $labels.namespace }}
            get modelversions -o wide` says why; want of memory or of a node is cured in the policy's job. The end of
            the Job's log says more: `kubectl -n {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-job
            --tail=20`. Failures that may pass are tried again without end.
          runbook: docs/recipes.md#what-a-policys-jobs-need
      - alert: DataVectorVersionFailed
        expr: max by (namespace, job) (datavector_versions{phase="Failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Model versions are Failed.
          description: >-
            {{ $value }} versions in namespace {{ $labels.namespace }} have failed for a reason of their inputs. The
            message says which (`kubectl -n {{ $labels.namespace }} describe modelversions`). When that is cured, delete
            the ModelVersion: it is made again if its inputs are still wanted. Deleting an old one that nobody wants
            ends this alert.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorQuarantined
        expr: max by (namespace, job) (datavector_operator_objects{kind="DataVector", state="Quarantined"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A vector is out of line with the others and waits for a person.
          description: >-
            {{ $value }} DataVectors in namespace {{ $labels.namespace }} are quarantined and are not merged. The
            condition says why, with the figure (`kubectl -n {{ $labels.namespace }} describe datavectors`). Ask the
            hospital; then set spec.accepted to true, or let it withdraw and send another.
          runbook: docs/policy.md#vectors-out-of-line
      - alert: DataVectorFilesMissing
        expr: >-
          max by (namespace, job)
          (last_over_time(datavector_operator_objects{kind="DataVector", state="Missing"}[3m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: DataVector objects have no file in the store.
          description: >-
            {{ $value }} DataVectors in namespace {{ $labels.namespace }} have no file: made by hand, or the volume has
            lost it. They are not merged. Restore the volume, let the hospital send again, or delete the object.
          runbook: docs/kubernetes.md#when-something-is-wrong
      - alert: DataVectorQueueOld
        expr: max by (namespace, job, policy) (last_over_time(datavector_queue_age_seconds{}[3m])) > 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A vector has waited for more than a week to be merged.
          description: >-
            The oldest vector of policy {{ $labels.policy }} in namespace {{ $labels.namespace }} has waited for
            {{ $value | humanizeDuration }}. The column WAITING-FOR of `kubectl -n {{ $labels.namespace }} get
            mergepolicies` says for what: for more hospitals (ask them, or lower trigger.minHospitals), for company (another hospital must
            send something new: ask one whose agent is of 0.4.0 or later, and may train again), for nothing as
            the policy is suspended, or for something that failed.
          runbook: docs/kubernetes.md#a-models-life

      - alert: DataVectorBackupOld
        # The chart sets these hours: prometheusRule.backupHours.
        expr: >-
          time() - max by (namespace, job)
          (last_over_time(datavector_operator_backup_timestamp_seconds{}[3m])) > 2 * 3600
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The last copy of the store is old, or there is none.
          description: >-
            The store of namespace {{ $labels.namespace }} was last saved {{ $value | humanizeDuration }} ago. Whoever
            loses its volume now loses what came since, withdrawals included. The last Job says why: `kubectl -n
            {{ $labels.namespace }} logs -l app.kubernetes.io/name=datavector-backup --tail=20`; without one look at
            `kubectl -n {{ $labels.namespace }} describe cronjobs`.
          runbook: docs/kubernetes.md#back-up

  # At hospitals, and wherever else releases are fetched.
  - name: datavector-agent
    rules:
      - alert: DataVectorRevokedReleaseHeld
        expr: max by (namespace, job) (datavector_agent_revoked_releases) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A model is still here that nobody may use any more.
          description: >-
            {{ $value }} releases that the agent in namespace {{ $labels.namespace }} has fetched hold the data of a
            hospital that took them out. Its log says STOP USING, and which folder. Fetch a newer release there
            (datavector release fetch), or delete the folder.
          runbook: docs/inference.md#where-it-comes-from-and-whether-it-still-counts
      - alert: DataVectorRevokedReleaseAnswers
        expr: max by (namespace, job) (datavector_agent_revoked_release_answering) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A Triton may still answer with a revoked model.
          description: >-
            A hospital has taken its data out of a model, and for a minute the Triton in namespace
            {{ $labels.namespace }} has not confirmed that it let the model go. The log of datavector release fetch says
            why (MAY STILL ANSWER), and it goes on trying. If that does not end soon, stop this Triton.
          runbook: docs/triton.md#a-release-in-triton-or-kserve

  - name: datavector-serving
    rules:
      - alert: DataVectorServingStale
        expr: time() - datavector_serving_look_timestamp_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A model that was revoked may still answer.
          description: >-
            {{ $labels.instance }} in namespace {{ $labels.namespace }} ({{ $labels.job }}) last looked at the releases
            {{ $value | humanizeDuration }} ago. Models that were revoked since then go on answering there. Start it
            again, in a cluster with `kubectl -n {{ $labels.namespace }} delete pods -l
            app.kubernetes.io/name=datavector-serving`. If that does not help, look at the volume with the releases.
          runbook: docs/kubernetes.md#answer-inside-the-cluster
      - alert: DataVectorReleaseUnconfirmed
        # A server asks every few seconds. An agent that trains does not ask meanwhile.
        expr: >-
          time() - datavector_serving_confirmed_timestamp_seconds > 3600
          or time() - datavector_agent_last_look_timestamp_seconds > 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The site has not confirmed for long that a model still counts.
          description: >-
            {{ $labels.instance }} in namespace {{ $labels.namespace }} ({{ $labels.job }}) last heard from the
            aggregation site {{ $value | humanizeDuration }} ago. If a hospital has taken its data back since then, the
            revoked model goes on answering. The log there says why the site cannot be reached: a proxy, a firewall, a
            certificate, or the site itself. Until it can be, ask the site whether the model still counts, or stop it.
          runbook: docs/inference.md#where-it-comes-from-and-whether-it-still-counts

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
            {{ $value | humanizeDuration }}. Put a new one into its Secret; where cert-manager renews it, find out why
            it has not: `kubectl -n {{ $labels.namespace }} describe certificates`.
          runbook: docs/security.md#certificates
      - alert: DataVectorCertificateExpiresVerySoon
        expr: datavector_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: A DataVector certificate expires within 2 days, or has expired.
          description: >-
            The certificate of {{ $labels.job }} ({{ $labels.instance }}, namespace {{ $labels.namespace }}) expires in
            {{ $value | humanizeDuration }}. From then on it cannot talk to the other side, and the operator signs no
            release. Put a new one into its Secret now.
          runbook: docs/security.md#certificates

  # The kubelet's figures, where they are scraped and the store's kind of volume has them.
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
          runbook: docs/kubernetes.md#when-something-is-wrong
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
            {{ $labels.namespace }} are left. Uploads and merges are about to fail, or do. Withdrawals still find room,
            which is kept for them. Nothing that was stored is lost. Raise the chart's value store.size and upgrade the
            release now.
          runbook: docs/kubernetes.md#when-something-is-wrong
