# docs/kubernetes.md explains these values. Any other key is an error.

image:
  # Required: the name under which you pushed the image of deploy/Dockerfile.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The number of nodes, at least 3. Decommission a node before you lower it.
replicas: 3

# Spreads the pods evenly over at least this many zones, and makes each pod's zone its rack. 0 turns that off.
# It needs Kubernetes 1.35, or the feature gate PodTopologyLabelsAdmission.
zones: 0

# Neither value can be changed after the installation.
storage:
  size: 50Gi
  # Defaults to the cluster's default storage class.
  className: ""

# Secure mode: TLS, logins and ACLs. Choose it at the installation, because an update cannot switch it.
security:
  enabled: true
  # A Secret with the files of `walrus-cli cert node`. Defaults to NAME-security, such as walrus-security.
  secret: ""

# A listener for clients outside Kubernetes, with one Service per pod.
external:
  # HOST:PORT under which those clients reach a node, with {id} for the node's id. Empty turns the listener off.
  # For example "walrus-{id}.example.com:9094", or with NodePort "machines.example.com:3009{id}".
  # A node port must be in the cluster's range, by default 30000 to 32767.
  address: ""
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # Annotations of the Services. {id} is replaced here too.
  annotations: {}
  # The networks that the load balancers admit, such as 203.0.113.0/24. Empty admits all.
  sourceRanges: []

# Tiered storage. It needs an image that was built with `--build-arg FEATURES=remote-storage`.
bucket:
  # s3://bucket/prefix. Empty turns it off.
  url: ""
  region: ""
  # The URL of an S3 server other than Amazon's.
  endpoint: ""
  # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Without it, the nodes use the role of the pod.
  secret: ""

metrics:
  # Adds the prometheus.io annotations to the pods.
  annotations: false
  # For the Prometheus Operator.
  podMonitor:
    enabled: false
    # The labels by which your Prometheus selects its PodMonitors.
    labels: {}
    # Required in secure mode: a Secret with the keys username, password and ca.pem.
    secret: ""

# Admits only the nodes to the peer port, and only the release's namespace to the client and admin ports.
networkPolicy: true
# The further namespaces that it admits to those two ports, such as those of your applications and of Prometheus.
allowedNamespaces: []

# Further flags of the broker, such as --topic-default=retention.ms=7d, and further variables.
extraArgs: []
extraEnv: []
# Further volumes of the pods and their mounts, as for the files that --schema-registry names.
extraVolumes: []
extraVolumeMounts: []

resources:
  requests: {cpu: 500m}
  # The page cache counts towards this limit. Kubernetes also requests it, unless you give a request.
  limits: {memory: 2Gi}

# Gives each pod a machine of its own. Turn it off only to try the chart on one machine.
antiAffinity: true
nodeSelector: {}
tolerations: []
podAnnotations: {}

# How long an update waits after each pod is ready. It should outlast the caches of the cluster's DNS.
minReadySeconds: 30

serviceAccount:
  # An existing service account, for example one with a role for the bucket.
  name: ""
  # The nodes need the token only to verify the tokens of other service accounts. See docs/oauth.md.
  mountToken: false
