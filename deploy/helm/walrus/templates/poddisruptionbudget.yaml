apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "walrus.name" . }}
  labels:
    {{- include "walrus.labels" . | nindent 4 }}
spec:
  # With three replicas, a partition tolerates the loss of one node, however large the cluster is.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "walrus.labels" . | nindent 6 }}
