{{- include "walrus.validate" . }}
{{- $name := include "walrus.name" . }}
{{- $isSecure := .Values.security.enabled }}
{{- $scheme := ternary "HTTPS" "HTTP" $isSecure }}
{{- $seeds := list }}
{{- range splitList " " (seq (int .Values.replicas)) }}
  {{- $seeds = append $seeds (printf "%s-%s.$(DOMAIN):6000" $name .) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "walrus.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # The ordinal is the node id, and node ids start at 1.
  ordinals:
    start: 1
  # No node is ready without a majority, so starting the pods in order would wait forever.
  podManagementPolicy: Parallel
  # A new pod has a new address. Let cached DNS answers expire before an update stops the next pod.
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "walrus.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "walrus.labels" . | nindent 8 }}
      {{- if or .Values.metrics.annotations .Values.podAnnotations }}
      annotations:
        {{- if .Values.metrics.annotations }}
        prometheus.io/scrape: "true"
        prometheus.io/scheme: {{ lower $scheme }}
        prometheus.io/port: "8091"
        prometheus.io/path: /metrics
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
    spec:
      # Service links would define variables such as WALRUS_PORT, which look like settings to the broker.
      enableServiceLinks: false
      {{- with .Values.serviceAccount.name }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: {{ .Values.serviceAccount.mountToken }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      # A stopping node hands over its partitions and fsyncs its records.
      terminationGracePeriodSeconds: 60
      {{- if .Values.antiAffinity }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "walrus.labels" . | nindent 18 }}
      {{- end }}
      {{- if .Values.zones }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          # A pod's volume ties it to its first zone. Without this, a zone with no machine yet would never get a pod.
          minDomains: {{ .Values.zones }}
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              {{- include "walrus.labels" . | nindent 14 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: walrus
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            {{- if $isSecure }}
            - --security-dir=/etc/walrus/security
            {{- else }}
            - --insecure
            {{- end }}
            - --node-id=$(ORDINAL)
            - --seeds={{ join "," $seeds }}
            # [::] covers IPv6 and IPv4, so the pods work with either or both.
            - --raft-host=[::]
            - --raft-advertise-host={{ $name }}-$(ORDINAL).$(DOMAIN)
            - --listener=default=[::]:9091
            {{- with .Values.external.address }}
            - --listener=external=[::]:9094,advertise={{ replace "{id}" "$(ORDINAL)" . }}
            {{- end }}
            - --admin-host=[::]
            - --admin-port=8091
            {{- if .Values.zones }}
            - --rack=$(ZONE)
            {{- end }}
            {{- with .Values.bucket.url }}
            - {{ printf "--remote-storage=%s" . | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: ORDINAL
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DOMAIN
              value: {{ $name }}.$(NAMESPACE).svc
            {{- if .Values.zones }}
            # The API server copies this label from the machine when the pod is scheduled. If it does not, the broker
            # rejects the empty rack. As WALRUS_RACK, an empty value would count as not set.
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- if $isSecure }}
            # With these, walrus-cli logs in as admin under `kubectl exec`.
            - {name: WALRUS_CLI_TLS_CA, value: /etc/walrus/security/ca.pem}
            - {name: WALRUS_CLI_USER, value: admin}
            - {name: WALRUS_CLI_PASSWORD_FILE, value: /etc/walrus/security/admin.password}
            {{- end }}
            {{- with .Values.bucket.region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.bucket.endpoint }}
            - {name: AWS_ENDPOINT, value: {{ quote . }}}
            {{- if hasPrefix "http://" . }}
            - {name: AWS_ALLOW_HTTP, value: "true"}
            {{- end }}
            {{- end }}
            {{- with $secret := .Values.bucket.secret }}
            {{- range list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" }}
            - name: {{ . }}
              valueFrom:
                secretKeyRef: {name: {{ quote $secret }}, key: {{ . }}}
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 9091}
            {{- if .Values.external.address }}
            - {name: external, containerPort: 9094}
            {{- end }}
            - {name: peer, containerPort: 6000}
            - {name: admin, containerPort: 8091}
          # /healthz also answers during recovery, so there is no need for a startup probe.
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
          # /readyz fails until the node has caught up, which holds back updates and evictions.
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/walrus}
            {{- if $isSecure }}
            - {name: security, mountPath: /etc/walrus/security, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- if or $isSecure .Values.extraVolumes }}
      volumes:
        {{- if $isSecure }}
        - name: security
          # The broker reads the files through `fsGroup`, and refuses a key that all users can read.
          secret: {secretName: {{ include "walrus.securitySecret" . | quote }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
