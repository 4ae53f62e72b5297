{{- if .Values.monitoring.enabled }}
{{- $ports := include "raftreg.ports" . | fromJson }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftreg.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "raftreg.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: {{ $ports.api }}
      path: /metrics
      {{- if not $ports.http }}
      scheme: https
      tlsConfig:
        serverName: {{ include "raftreg.serverName" . }}
        ca:
          secret:
            name: {{ .Values.caSecret }}
            key: ca.pem
      {{- end }}
      {{- with .Values.monitoring.tokenSecret | default .Values.tokenSecret }}
      authorization:
        credentials:
          name: {{ . }}
          key: token
      {{- end }}
      # The dashboard and the alerts use these labels.
      relabelings:
        - action: replace
          targetLabel: job
          replacement: raftreg
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: node
{{- end }}
