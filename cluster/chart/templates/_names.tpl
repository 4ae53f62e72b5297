{{- define "raftreg.labels" -}}
app.kubernetes.io/name: raftreg
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "raftreg.keySecret" -}}
{{ .Values.clusterKeySecret | default (printf "%s-cluster-key" .Release.Name) }}
{{- end }}

{{/* The token for raftreg commands in the pods. */}}
{{- define "raftreg.token" -}}
- name: RAFTREG_HTTP_TOKEN
  valueFrom:
    secretKeyRef:
      name: {{ .Values.tokenSecret }}
      key: token
{{- end }}

{{/* Security restrictions for all pods. 10001 is the image's user. */}}
{{- define "raftreg.podSecurity" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "raftreg.containerSecurity" -}}
readOnlyRootFilesystem: true
allowPrivilegeEscalation: false
capabilities:
  drop: [ALL]
{{- end }}

{{/* The initial peers. The list does not change when scaling up, so that no pod has to restart. */}}
{{- define "raftreg.peers" -}}
{{- $peers := list }}
{{- range until (min 3 .Values.replicas | int) }}
{{- $peers = append $peers (printf "%s-%d=%s-%d.%s-nodes:8300" $.Release.Name . $.Release.Name . $.Release.Name) }}
{{- end }}
{{- join "," $peers }}
{{- end }}

{{/* The value of a setting as text. YAML reads off as false, and Helm reads 104857600 as 1.048576e+08. */}}
{{- define "raftreg.text" -}}
{{- if kindIs "bool" . }}{{ ternary "true" "off" . }}
{{- else if kindIs "float64" . }}{{ toJson . }}
{{- else if kindIs "slice" . }}{{ join "," . }}
{{- else if not (kindIs "invalid" .) }}{{ . }}
{{- end }}
{{- end }}

{{/* The ports that are served, by setting, as JSON. "api" names the one for probes, backups and metrics. */}}
{{- define "raftreg.ports" -}}
{{- $ports := dict }}
{{- range $name, $default := dict "http" "8500" "https" "off" "dns" "8600" "xds" "off" "nacos" "off" }}
{{- $address := include "raftreg.text" (get ($.Values.settings | default dict) $name) | default $default | lower }}
{{- if ne $address "off" }}
{{- $_ := set $ports $name (splitList ":" $address | last) }}
{{- end }}
{{- end }}
{{- if not $ports.http }}
{{- if not $ports.https }}
{{- fail "settings.http is off: set settings.https, such as 0.0.0.0:8501" }}
{{- else if get .Values.settings "tls-client-ca-file" }}
{{- fail "settings.http is off and settings.tls-client-ca-file is set: the kubelet's probes have no client certificate, so keep http on" }}
{{- else if and (not .Values.caSecret) (or .Values.backup.enabled .Values.monitoring.enabled) }}
{{- fail "settings.http is off: set caSecret, so that backups and Prometheus can verify the nodes" }}
{{- end }}
{{- end }}
{{- set $ports "api" (ternary "http" "https" (hasKey $ports "http")) | toJson }}
{{- end }}

{{- define "raftreg.serverName" -}}
server.{{ .Values.settings.dc | default "dc1" | toString | lower }}.consul
{{- end }}

{{/* Not empty unless nodes.enabled is false. The reused values of an older release lack the key. */}}
{{- define "raftreg.hasNodes" -}}
{{- if ne (toString (.Values.nodes).enabled) "false" }}true
{{- else if or .Values.backup.enabled .Values.monitoring.enabled (not (.Values.sync).enabled) }}
{{- fail "nodes.enabled=false installs only the sync: set sync.enabled, and neither backup.enabled nor monitoring.enabled" }}
{{- end }}
{{- end }}

{{/* These differ from the nodes' labels, so that the nodes' Services do not select the sync. */}}
{{- define "raftreg.syncLabels" -}}
app.kubernetes.io/name: raftreg-sync
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The sync uses HTTPS if the nodes serve it, and it has the certificates that this needs. */}}
{{- define "raftreg.syncScheme" -}}
{{- $ports := include "raftreg.ports" . | fromJson }}
{{- $variables := list }}
{{- range (.Values.sync).env }}
{{- $variables = append $variables .name }}
{{- end }}
{{- $canVerify := or .Values.caSecret (has "RAFTREG_CACERT" $variables) }}
{{- $isAccepted := or (not (get (.Values.settings | default dict) "tls-client-ca-file")) (has "RAFTREG_CLIENT_CERT" $variables) }}
{{- if and $ports.https $canVerify $isAccepted }}https{{ else }}http{{ end }}
{{- end }}
