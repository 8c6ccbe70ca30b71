{{- if .Values.networkPolicy -}}
# Only nodes may reach the peer port, and only the listed namespaces the client and admin ports. A listener that you add
# needs a policy for its port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "walrus.name" . }}
  labels:
    {{- include "walrus.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "walrus.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 6000}]
      from:
        - podSelector:
            matchLabels:
              {{- include "walrus.labels" . | nindent 14 }}
    - ports: [{port: 9091}, {port: 8091}]
      from:
        # The namespace of this policy.
        - podSelector: {}
        {{- range .Values.allowedNamespaces }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}
        {{- end }}
    {{- if .Values.external.address }}
    - ports: [{port: 9094}]
    {{- end }}
{{- end }}
