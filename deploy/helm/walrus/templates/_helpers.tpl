{{/* The name of the objects and of the Prometheus job. The alert rules expect the job to begin with "walrus". */}}
{{- define "walrus.name" -}}
{{ if not (hasPrefix "walrus" .Release.Name) }}walrus-{{ end }}{{ .Release.Name }}
{{- end }}

{{/* Also the selector, which cannot be changed in a running StatefulSet. */}}
{{- define "walrus.labels" -}}
app.kubernetes.io/name: {{ include "walrus.name" . }}
{{- end }}

{{- define "walrus.securitySecret" -}}
{{ .Values.security.secret | default (printf "%s-security" (include "walrus.name" .)) }}
{{- end }}

{{/* Rejects the combinations of values that cannot work, or in which one would have no effect. */}}
{{- define "walrus.validate" -}}
{{- /* A pod's label controller-revision-hash adds 11 characters to the name, and may have 63. */}}
{{- if gt (len (include "walrus.name" .)) 52 }}
  {{- fail "the name of the release is too long; with the prefix walrus, it may have 52 characters" }}
{{- end }}
{{- if not .Values.image.repository }}
  {{- fail "set image.repository to the name under which you pushed the image" }}
{{- end }}
{{- if gt (int .Values.zones) (int .Values.replicas) }}
  {{- fail "zones must not exceed replicas" }}
{{- end }}
{{- if and .Values.security.secret (not .Values.security.enabled) }}
  {{- fail "security.secret needs security.enabled" }}
{{- end }}
{{- with .Values.external }}
  {{- $isNodePort := eq .type "NodePort" }}
  {{- if not .address }}
    {{- if or .annotations .sourceRanges $isNodePort }}
      {{- fail "the other values of external need external.address" }}
    {{- end }}
  {{- else if not (contains "{id}" .address) }}
    {{- fail "external.address needs {id}, because Kafka clients connect to each node" }}
  {{- else if and $isNodePort (not (contains "{id}" (splitList ":" .address | last))) }}
    {{- fail "with NodePort, external.address needs {id} in its port, such as 3009{id}" }}
  {{- else if and $isNodePort .sourceRanges }}
    {{- fail "external.sourceRanges needs the type LoadBalancer" }}
  {{- end }}
{{- end }}
{{- with .Values.bucket }}
  {{- if and (or .region .endpoint .secret) (not .url) }}
    {{- fail "the other values of bucket need bucket.url" }}
  {{- end }}
{{- end }}
{{- with .Values.metrics.podMonitor }}
  {{- if not .enabled }}
    {{- if or .labels .secret }}
      {{- fail "the other values of metrics.podMonitor need metrics.podMonitor.enabled" }}
    {{- end }}
  {{- else if ne (empty .secret) (not $.Values.security.enabled) }}
    {{- fail "metrics.podMonitor.secret is required in secure mode, and has no use in open mode" }}
  {{- end }}
{{- end }}
{{- end }}
