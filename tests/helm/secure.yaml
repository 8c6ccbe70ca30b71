# Every feature at once, in secure mode.
zones: 3
external:
  address: walrus-{id}.example.com:19094
  annotations:
    external-dns.alpha.kubernetes.io/hostname: walrus-{id}.example.com
  sourceRanges: [192.0.2.0/24]
bucket:
  url: s3://records/walrus
  region: us-east-1
  endpoint: http://10.244.0.1:8333
  secret: walrus-bucket
metrics:
  annotations: true
  podMonitor:
    enabled: true
    labels: {release: monitoring}
    secret: walrus-metrics
allowedNamespaces: [monitoring]
extraArgs: [--monitor-check-ms=1s]
minReadySeconds: 5
