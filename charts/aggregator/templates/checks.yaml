{{- /* Validation that values.schema.json cannot express, or only with obscure messages. Renders no object. */ -}}
{{- with .Values -}}
{{- $issuer := .tls.certManager.issuerRef.name -}}
{{- if and .tls.secret $issuer }}{{ fail "tls.secret and tls.certManager.issuerRef.name exclude one another: set tls.secret if you have a Secret, otherwise only the issuer" }}{{ end -}}
{{- if and .signing.secret .signing.unsigned }}{{ fail "signing.secret and signing.unsigned exclude one another: set only one" }}{{ end -}}
{{- if and .tls.secret (not (or .signing.secret .signing.unsigned)) }}{{ fail (printf "tls.secret needs signing.secret, the key that signs releases: run `datavector certs secret --releases --namespace %s | kubectl apply -f -`, and set signing.secret=releases-tls. To publish releases that no client can verify, set signing.unsigned=true" $.Release.Namespace) }}{{ end -}}
{{- if and .service.nodePort (eq .service.type "ClusterIP") }}{{ fail "service.nodePort needs service.type NodePort or LoadBalancer" }}{{ end -}}
{{- if has "ReadWriteOncePod" .store.accessModes }}{{ fail "store.accessModes has ReadWriteOncePod, but receiver, operator and Jobs share the volume: use ReadWriteOnce, which one node can mount, or ReadWriteMany" }}{{ end -}}
{{- range include "aggregator.storeParts" $ | fromJsonArray }}
{{- if dig "podAffinity" "requiredDuringSchedulingIgnoredDuringExecution" "" (get $.Values .).affinity }}{{ fail "affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution is the chart's own, which keeps Pods beside the volume: use nodeAffinity, nodeSelector, or preferredDuringSchedulingIgnoredDuringExecution" }}{{ end -}}
{{- end -}}
{{- if and .serving.enabled (not (or .serving.token .serving.open)) }}{{ fail (printf "the inference server needs a token: run `kubectl -n %s create secret generic NAME --from-literal=token=$(openssl rand -hex 32)`, and set serving.token=NAME. To answer without one, set serving.open=true" $.Release.Namespace) }}{{ end -}}
{{- if include "aggregator.reader" $ -}}
{{- if .serving.web }}{{ fail "serving.web reads the aggregator's status from the store, which servers with serving.policy do not mount: set only one of them" }}{{ end -}}
{{- if .signing.unsigned }}{{ fail "serving.policy needs signed releases, because its servers verify what they download: turn signing.unsigned off" }}{{ end -}}
{{- end -}}
{{- if and .serving.enabled .serving.autoscaling.enabled -}}
{{- if not .serving.policy }}{{ fail "serving.autoscaling is for servers that do not mount the store: set serving.policy to the name of a MergePolicy" }}{{ end -}}
{{- if or (not .serving.replicas) (gt (int .serving.replicas) (int .serving.autoscaling.maxReplicas)) }}{{ fail "serving.replicas is the autoscaler's minimum: set it between 1 and serving.autoscaling.maxReplicas" }}{{ end -}}
{{- end -}}
{{- if and .serving.web (not .serving.token) }}{{ fail "serving.web shows the aggregator's status to anyone who opens it: set serving.token to the name of a Secret with a key `token`" }}{{ end -}}
{{- if and .serving.enabled .serving.gpu.enabled (ne (empty .image.digest) (empty .image.gpuDigest)) }}{{ fail "only one of image.digest and image.gpuDigest is set, so the server on the GPU might run another version than the aggregator: set both, or neither" }}{{ end -}}
{{- if and .serving.enabled .serving.gpu.enabled (include "aggregator.serverTiedToStore" $) (not (or .serving.nodeSelector .receiver.nodeSelector .operator.nodeSelector)) }}{{ fail "the GPU server must run on the store's node, which may have no GPU: set serving.policy, so that it needs no store, or name the GPU nodes in serving.nodeSelector" }}{{ end -}}
{{- if and .backup.to .backup.existingClaim }}{{ fail "backup.to and backup.existingClaim exclude one another: backups have one target" }}{{ end -}}
{{- if and .backup.restore (ne .backup.restore "never") (not (or .backup.to .backup.existingClaim)) }}{{ fail "backup.restore needs backup.to or backup.existingClaim, the target to restore from" }}{{ end -}}
{{- if and .backup.caConfigMap (not .backup.to) }}{{ fail "backup.caConfigMap is the CA of an object store, and needs backup.to" }}{{ end -}}
{{- range .denied }}
{{- if not (regexMatch "(?i)^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?|serial=[0-9a-f:]+|(sha256:)?[0-9a-f:]{40,95})$" .) }}{{ fail (printf "denied has %q, which is neither a hospital's name nor a certificate's serial=... with hexadecimal digits" .) }}{{ end -}}
{{- end -}}
{{- range $name, $_ := .policies }}
{{- if not (regexMatch "^[a-z0-9]([a-z0-9.-]{0,50}[a-z0-9])?$" $name) }}{{ fail (printf "policies has the name %q: use up to 52 lower-case letters, digits, dots and hyphens" $name) }}{{ end -}}
{{- end -}}
{{- range $name, $_ := .baseModels }}
{{- if not (regexMatch "^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$" $name) }}{{ fail (printf "baseModels has the name %q: use lower-case letters, digits, dots and hyphens" $name) }}{{ end -}}
{{- end -}}
{{- end -}}
