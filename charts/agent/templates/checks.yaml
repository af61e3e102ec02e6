{{- /* Checks that values.schema.json cannot make, or only with messages that are hard to read. Makes no object. */ -}}
{{- with .Values -}}
{{- if not .aggregator }}{{ fail "aggregator is not set: give the aggregator's host:port, such as --set aggregator=merge.example.org:8443" }}{{ end -}}
{{- if not (regexMatch "^([A-Za-z0-9_-]{1,63}(\\.[A-Za-z0-9_-]{1,63})*\\.?|\\[[0-9a-fA-F:.]+\\]):[1-9][0-9]{0,4}$" .aggregator) }}{{ fail (printf "aggregator is %q, but must be host:port, such as --set aggregator=merge.example.org:8443" .aggregator) }}{{ end -}}
{{- if and .hospital (not (regexMatch "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$" .hospital)) }}{{ fail (printf "hospital is %q, but must be the name in the certificate: up to 63 lower-case letters, digits and inner hyphens, such as --set hospital=north" .hospital) }}{{ end -}}
{{- if and .base (not (regexMatch "^sha256:[0-9a-f]{64}$" .base)) }}{{ fail (printf "base is %q, but must be a digest: sha256: and 64 hexadecimal digits" .base) }}{{ end -}}

{{- $nfs := or .data.nfs.server .data.nfs.path -}}
{{- $volumes := len (compact (list .data.hostPath (ternary "nfs" "" (not (not $nfs))) .data.existingClaim)) -}}
{{- if eq $volumes 0 }}{{ fail "no images: set one of data.hostPath, data.nfs and data.existingClaim, such as --set data.hostPath=/srv/export --set data.path=images" }}{{ end -}}
{{- if gt $volumes 1 }}{{ fail "data.hostPath, data.nfs and data.existingClaim exclude one another: set only the one where the images are" }}{{ end -}}
{{- if and .data.hostPath (not (hasPrefix "/" .data.hostPath)) }}{{ fail (printf "data.hostPath is %q, but must be a folder's full path on the node, such as --set data.hostPath=/srv/export --set data.path=images" .data.hostPath) }}{{ end -}}
{{- if and $nfs (not (and .data.nfs.server (hasPrefix "/" .data.nfs.path))) }}{{ fail "data.nfs needs both data.nfs.server and data.nfs.path, such as --set data.nfs.server=nas.example.org --set data.nfs.path=/export --set data.path=images" }}{{ end -}}
{{- range $name := list "path" "root" }}
{{- $path := get $.Values.data $name }}
{{- if or (hasPrefix "/" $path) (has ".." (splitList "/" $path)) }}{{ fail (printf "data.%s is %q, but must be relative to the volume and stay inside it, such as --set data.%s=brain-mri" $name $path $name) }}{{ end -}}
{{- end }}
{{- range $key, $table := pick .data "consent" "select" }}
{{- range $.Values.extraEnv }}
{{- if and $table (eq .name (printf "DATAVECTOR_AGENT_DATA__%s" (upper $key))) }}{{ fail (printf "%s in extraEnv would replace data.%s: move its entries there" .name $key) }}{{ end -}}
{{- end }}
{{- end }}

{{- $issuer := .tls.certManager.issuerRef.name -}}
{{- if and .tls.secret $issuer }}{{ fail "tls.secret and tls.certManager.issuerRef.name exclude one another: set tls.secret where there is a Secret, else only the issuer" }}{{ end -}}
{{- if and $issuer (not .hospital) }}{{ fail "hospital is not set: tls.certManager issues the certificate for it, such as --set hospital=north" }}{{ end -}}

{{- if and .proxy.https .proxy.existingSecret }}{{ fail "proxy.https and proxy.existingSecret exclude one another: set only one" }}{{ end -}}
{{- if and .proxy.https (not (regexMatch "^(http://)?([^@/]+@)?[^@/]+(:[0-9]+)?/?$" .proxy.https)) }}{{ fail (printf "proxy.https is %q, but must be http://host:port, such as --set proxy.https=http://proxy.example.org:3128" .proxy.https) }}{{ end -}}
{{- if and .proxy.https (contains "@" .proxy.https) }}{{ fail "proxy.https has a password, which everybody who sees the Pod could read: put the URL into a Secret under the key https_proxy, and set proxy.existingSecret to its name" }}{{ end -}}
{{- if and .proxy.existingSecret .networkPolicy.enabled (not .networkPolicy.extraPorts) }}{{ fail "networkPolicy.extraPorts must have the proxy's port, which proxy.existingSecret hides, such as --set networkPolicy.extraPorts={3128}" }}{{ end -}}

{{- if and .serving.enabled (not (or .serving.token .serving.open)) }}{{ fail (printf "the inference server needs a token: run `kubectl -n %s create secret generic NAME --from-literal=token=$(openssl rand -hex 32)`, and set serving.token=NAME. To answer without one, set serving.open=true" $.Release.Namespace) }}{{ end -}}
{{- $pacs := .serving.pacs -}}
{{- if and $pacs.enabled (not .serving.enabled) }}{{ fail "serving.pacs.enabled needs the server: set serving.enabled too" }}{{ end -}}
{{- if and $pacs.enabled (not (and $pacs.senders $pacs.results.aeTitle (regexMatch ".:[0-9]+$" $pacs.results.address))) }}{{ fail "serving.pacs needs senders, results.aeTitle and results.address (host:port): see docs/personalised-model.md#serve-in-the-hospital" }}{{ end -}}
{{- if .serving.enabled -}}
{{- if has "ReadWriteOncePod" .state.accessModes }}{{ fail "the agent and its server share the state volume: set state.accessModes to ReadWriteOnce" }}{{ end -}}
{{- if and (include "agent.sharesNode" $) .serving.gpu.enabled (not (or .nodeSelector .affinity)) }}{{ fail "the GPU server must run on the agent's node: name nodes with a GPU for it, beside those of gpu.count, in nodeSelector" }}{{ end -}}
{{- $runsJobs := or (eq .mode "job") (and (eq .mode "cronjob") (not .cronjob.suspend)) -}}
{{- if and (include "agent.sharesNode" $) $runsJobs (int .gpu.count) (not (or .nodeSelector .affinity)) }}{{ fail "the server could take the state volume to a node without a GPU: name the GPU nodes in nodeSelector" }}{{ end -}}
{{- end -}}

{{- if and (eq .mode "cronjob") (gt (len $.Release.Name) 52) }}{{ fail (printf "the release's name %s is too long for mode cronjob: Kubernetes allows 52 characters" $.Release.Name) }}{{ end -}}
{{- end -}}
