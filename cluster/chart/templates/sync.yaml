{{- if (.Values.sync).enabled }}
{{- $sync := .Values.sync }}
{{- $name := printf "%s-sync" .Release.Name }}
{{- $ports := include "raftreg.ports" . | fromJson }}
{{- $tokenSecret := $sync.tokenSecret | default .Values.tokenSecret }}
{{- $scheme := include "raftreg.syncScheme" . }}
{{- $address := $sync.address }}
{{- if not $address }}
{{- if not (include "raftreg.hasNodes" .) }}
{{- fail "nodes.enabled is false: set sync.address to the nodes, such as 10.0.0.1:8500,10.0.0.2:8500,10.0.0.3:8500" }}
{{- else if not (get $ports $scheme) }}
{{- fail "settings.http is off: set caSecret, so that the sync can verify the nodes. With settings.tls-client-ca-file, also set RAFTREG_CLIENT_CERT and RAFTREG_CLIENT_KEY in sync.env" }}
{{- end }}
{{- $address = printf "%s://%s:%s" $scheme .Release.Name (get $ports $scheme) }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftreg.syncLabels" . | nindent 4 }}
spec:
  # One replica writes, and the other takes over when it fails.
  replicas: 2
  selector:
    matchLabels:
      {{- include "raftreg.syncLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftreg.syncLabels" . | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "raftreg.podSecurity" . | nindent 8 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "raftreg.syncLabels" . | nindent 14 }}
      containers:
        - name: sync
          image: {{ .Values.image | quote }}
          args: [kubernetes, sync, --cluster, {{ required "set sync.cluster to a unique name for this Kubernetes cluster" $sync.cluster | quote }}]
          env:
            - name: RAFTREG_HTTP_ADDR
              value: {{ $address | quote }}
            {{- if .Values.caSecret }}
            - name: RAFTREG_CACERT
              value: /etc/raftreg/ca.pem
            - name: RAFTREG_TLS_SERVER_NAME
              value: {{ include "raftreg.serverName" . }}
            {{- end }}
            {{- if $tokenSecret }}
            # Unlike a variable, the file follows the Secret when the token is rotated.
            - name: RAFTREG_HTTP_TOKEN_FILE
              value: /etc/raftreg-token/token
            {{- end }}
            {{- with $sync.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $sync.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- include "raftreg.containerSecurity" . | nindent 12 }}
          {{- if or .Values.caSecret $tokenSecret $sync.volumeMounts }}
          volumeMounts:
            {{- if .Values.caSecret }}
            - name: ca
              mountPath: /etc/raftreg
              readOnly: true
            {{- end }}
            {{- if $tokenSecret }}
            - name: raftreg-token
              mountPath: /etc/raftreg-token
              readOnly: true
            {{- end }}
            {{- with $sync.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
      {{- if or .Values.caSecret $tokenSecret $sync.volumes }}
      volumes:
        {{- with .Values.caSecret }}
        - name: ca
          secret:
            secretName: {{ . }}
        {{- end }}
        {{- with $tokenSecret }}
        - name: raftreg-token
          secret:
            secretName: {{ . }}
            items: [{key: token, path: token}]
        {{- end }}
        {{- with $sync.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}
