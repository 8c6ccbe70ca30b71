apiVersion: v1
kind: Service
metadata:
  name: {{ include "walrus.name" . }}
  labels:
    {{- include "walrus.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node cannot become ready until the other nodes can resolve its name.
  publishNotReadyAddresses: true
  selector:
    {{- include "walrus.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 9091}
    - {name: peer, port: 6000}
    - {name: admin, port: 8091}
