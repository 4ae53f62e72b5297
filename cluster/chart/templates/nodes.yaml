{{- if include "raftreg.hasNodes" . }}
{{- /* The first three nodes stay members when they stop. A removed node is not ready, and so does not count. */}}
{{- if eq (int .Values.replicas) 1 }}
{{- $ready := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "status" "readyReplicas" 0 | int }}
{{- if gt $ready 1 }}
{{- fail (printf "replicas=1 would leave the cluster of %d nodes without a quorum: keep at least 3, or restore a backup into a new release with replicas=1" $ready) }}
{{- end }}
{{- end }}
{{- $ports := include "raftreg.ports" . | fromJson }}
{{- $settings := mergeOverwrite (dict "admit" "auto" "rejoin" "auto") (.Values.settings | default dict) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftreg.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-nodes
  # At the first start the nodes wait for each other.
  podManagementPolicy: Parallel
  # Gives a restarted node time to become a voter before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "raftreg.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftreg.labels" . | nindent 8 }}
    spec:
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      # Otherwise a Service named raftreg adds variables that look like settings.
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
              {{- include "raftreg.labels" . | nindent 14 }}
      containers:
        - name: raftreg
          image: {{ .Values.image | quote }}
          args: [agent]
          env:
            - name: RAFTREG_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTREG_ADVERTISE
              value: $(RAFTREG_NODE).{{ .Release.Name }}-nodes.$(NAMESPACE).svc
            # These nodes form the cluster. Additional nodes join them.
            - name: RAFTREG_PEERS
              value: {{ include "raftreg.peers" . }}
            {{- range $name, $value := $settings }}
            - name: RAFTREG_{{ $name | upper | replace "-" "_" }}
              value: {{ include "raftreg.text" $value | quote }}
            {{- end }}
            - name: RAFTREG_CLUSTER_KEY_FILE
              value: /etc/raftreg/cluster.key
            {{- if .Values.tokenSecret }}
            {{- include "raftreg.token" . | nindent 12 }}
            {{- if has $settings.acl (list "allow" "deny") }}
            - name: RAFTREG_ACL_MANAGEMENT_TOKEN
              value: $(RAFTREG_HTTP_TOKEN)
            {{- end }}
            {{- end }}
            {{- if not $ports.http }}
            # Commands in the pod connect over loopback.
            - name: RAFTREG_HTTP_ADDR
              value: https://127.0.0.1:{{ $ports.https }}
            - name: RAFTREG_HTTP_SSL_VERIFY
              value: "false"
            {{- else if ne $ports.http "8500" }}
            - name: RAFTREG_HTTP_ADDR
              value: 127.0.0.1:{{ $ports.http }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $name, $port := pick $ports "http" "https" "xds" "nacos" }}
            - name: {{ $name }}
              containerPort: {{ $port }}
            {{- end }}
            - name: raft
              containerPort: 8300
            {{- with $ports.dns }}
            - name: dns
              containerPort: {{ . }}
              protocol: UDP
            - name: dns-tcp
              containerPort: {{ . }}
            {{- end }}
          startupProbe:
            httpGet:
              path: /livez
              port: {{ $ports.api }}
              {{- if not $ports.http }}
              scheme: HTTPS
              {{- end }}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet:
              path: /livez
              port: {{ $ports.api }}
              {{- if not $ports.http }}
              scheme: HTTPS
              {{- end }}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: {{ $ports.api }}
              {{- if not $ports.http }}
              scheme: HTTPS
              {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              exec:
                # Wait until Services stop routing here, and until the other nodes have a quorum without this one.
                # A node that is not among the peers leaves the cluster, and is added again if it comes back.
                command:
                  - sh
                  - -c
                  - |
                    sleep 2
                    {{- if gt (int .Values.replicas) 1 }}
                    raftreg ready --to-stop --wait 1m || exit
                    case ",$RAFTREG_PEERS" in
                      *",$RAFTREG_NODE="*) ;;
                      *) raftreg operator raft remove "$RAFTREG_NODE" ;;
                    esac
                    {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "raftreg.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/raftreg
            - name: cluster-key
              mountPath: /etc/raftreg
              readOnly: true
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: cluster-key
          secret:
            secretName: {{ include "raftreg.keySecret" . }}
            defaultMode: 0440
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "raftreg.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftreg.labels" . | nindent 6 }}
{{- end }}
