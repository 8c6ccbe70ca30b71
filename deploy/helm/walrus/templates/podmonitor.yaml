{{- $monitor := .Values.metrics.podMonitor }}
{{- if $monitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "walrus.name" . }}
  labels:
    {{- merge (include "walrus.labels" . | fromYaml) ($monitor.labels | default dict) | toYaml | nindent 4 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "walrus.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      path: /metrics
      # By default the instance is the pod's address, which changes with every restart.
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
      {{- if .Values.security.enabled }}
      scheme: https
      tlsConfig:
        ca:
          secret: {name: {{ quote $monitor.secret }}, key: ca.pem}
        # Prometheus connects to the pod's address, which is not in the certificate.
        serverName: {{ include "walrus.name" . }}.{{ .Release.Namespace }}.svc
      basicAuth:
        username: {name: {{ quote $monitor.secret }}, key: username}
        password: {name: {{ quote $monitor.secret }}, key: password}
      {{- end }}
{{- end }}
