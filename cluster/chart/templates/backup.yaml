{{- if .Values.backup.enabled }}
{{- $ports := include "raftreg.ports" . | fromJson }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- with .Values.imagePullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- include "raftreg.podSecurity" . | nindent 12 }}
          containers:
            - name: backup
              image: {{ .Values.image | quote }}
              args: [snapshot, save, /backup/, --keep, {{ .Values.backup.keep | quote }}]
              env:
                - name: RAFTREG_HTTP_ADDR
                {{- if $ports.http }}
                  value: {{ .Release.Name }}:{{ $ports.http }}
                {{- else }}
                  value: https://{{ .Release.Name }}:{{ $ports.https }}
                - name: RAFTREG_CACERT
                  value: /etc/raftreg/ca.pem
                - name: RAFTREG_TLS_SERVER_NAME
                  value: {{ include "raftreg.serverName" . }}
                {{- end }}
                {{- if .Values.tokenSecret }}
                {{- include "raftreg.token" . | nindent 16 }}
                {{- end }}
              securityContext:
                {{- include "raftreg.containerSecurity" . | nindent 16 }}
              volumeMounts:
                - name: backup
                  mountPath: /backup
                {{- if not $ports.http }}
                - name: ca
                  mountPath: /etc/raftreg
                  readOnly: true
                {{- end }}
          volumes:
            {{- if not $ports.http }}
            - name: ca
              secret:
                secretName: {{ .Values.caSecret }}
            {{- end }}
            - name: backup
              persistentVolumeClaim:
                claimName: {{ .Release.Name }}-backup
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backup
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.backup.size }}
{{- end }}
