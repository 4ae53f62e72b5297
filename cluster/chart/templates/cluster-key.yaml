{{- if and (include "raftreg.hasNodes" .) (not .Values.clusterKeySecret) }}
{{- $name := include "raftreg.keySecret" . }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftreg.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release too, and the nodes need the same key to use them again.
    helm.sh/resource-policy: keep
data:
  cluster.key: {{ index $data "cluster.key" | default (randBytes 32 | b64enc) }}
{{- end }}
