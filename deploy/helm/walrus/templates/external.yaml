{{- $name := include "walrus.name" . }}
{{- $external := .Values.external }}
{{- if $external.address }}
{{- range $id := splitList " " (seq (int .Values.replicas)) }}
{{- $port := $external.address | replace "{id}" $id | splitList ":" | last | atoi }}
{{- if gt $port 65535 }}
  {{- fail (printf "external.address gives node %s the port %d, which is above 65535" $id $port) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $id }}-external
  labels:
    {{- include "walrus.labels" $ | nindent 4 }}
  {{- with $external.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ $key }}: {{ replace "{id}" $id $value | quote }}
    {{- end }}
  {{- end }}
spec:
  type: {{ $external.type }}
  # A node leads partitions while it catches up, so clients must reach it before it is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "walrus.labels" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $id }}
  {{- if eq $external.type "NodePort" }}
  ports:
    - {name: external, port: 9094, targetPort: external, nodePort: {{ $port }}}
  {{- else }}
  ports:
    - {name: external, port: {{ $port }}, targetPort: external}
  # Keeps the clients' addresses, which ACLs, the audit log and the limits on logins use.
  externalTrafficPolicy: Local
  {{- with $external.sourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- end }}
{{- end }}
{{- end }}
