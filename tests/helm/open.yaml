# Open mode with node ports, and the values that secure.yaml leaves at their defaults.
image: {tag: test, pullPolicy: Never, pullSecrets: [registry]}
storage: {size: 1Gi, className: local}
security: {enabled: false}
external:
  address: machines.example.com:3009{id}
  type: NodePort
metrics:
  annotations: true
  podMonitor: {enabled: true}
networkPolicy: false
extraEnv: [{name: WALRUS_RACK, value: basement}]
antiAffinity: false
nodeSelector: {kubernetes.io/hostname: a1}
tolerations: [{key: dedicated, operator: Exists}]
podAnnotations: {example.com/team: data}
minReadySeconds: 0
serviceAccount: {name: default, mountToken: true}
