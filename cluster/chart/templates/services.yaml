{{- if include "raftreg.hasNodes" . }}
{{- $ports := include "raftreg.ports" . | fromJson }}
# For clients: routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftreg.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "raftreg.labels" . | nindent 4 }}
  ports:
    {{- range $name, $port := pick $ports "http" "https" "xds" "nacos" }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ $name }}
    {{- end }}
    {{- if $ports.dns }}
    - name: dns
      port: 53
      targetPort: dns
      protocol: UDP
    - name: dns-tcp
      port: 53
      targetPort: dns-tcp
    {{- end }}
---
# For the nodes: resolves their names even while they are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels:
    {{- include "raftreg.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "raftreg.labels" . | nindent 4 }}
  ports:
    - name: raft
      port: 8300
      targetPort: raft
{{- end }}
