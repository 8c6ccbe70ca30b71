# A three-node cluster in secure mode, for Kubernetes 1.31 or newer. Clients in the same namespace use walrus:9091.
# The pods wait for the Secret `walrus-security`. docs/install.md shows how to create it.
apiVersion: v1
kind: Service
metadata:
  name: walrus
  labels:
    app.kubernetes.io/name: walrus
spec:
  clusterIP: None
  # A node cannot become ready until the other nodes can resolve its name.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: walrus
  ports:
    - {name: client, port: 9091}
    - {name: peer, port: 6000}
    - {name: admin, port: 8091}
---
# Only nodes may reach the peer port. Add the port of any further listener to the second rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: walrus
  labels:
    app.kubernetes.io/name: walrus
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: walrus
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 6000}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: walrus
    - ports: [{port: 9091}, {port: 8091}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: walrus
  labels:
    app.kubernetes.io/name: walrus
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: walrus
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: walrus
  labels:
    app.kubernetes.io/name: walrus
spec:
  serviceName: walrus
  replicas: 3
  # The ordinal is the node id, and node ids start at 1.
  ordinals:
    start: 1
  # No node is ready without a majority, so starting the pods in order would wait forever.
  podManagementPolicy: Parallel
  # A new pod has a new address. Let cached DNS answers expire before an update stops the next pod.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: walrus
  template:
    metadata:
      labels:
        app.kubernetes.io/name: walrus
    spec:
      # Service links would define variables such as WALRUS_PORT, which look like settings to the broker.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # A stopping node hands over its partitions and fsyncs its records.
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: walrus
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
          # Replace this with the name under which you pushed the image.
          image: registry.example/walrus:0.3.0
          imagePullPolicy: IfNotPresent
          args:
            - --security-dir=/etc/walrus/security
            - --node-id=$(ORDINAL)
            - --seeds=walrus-1.$(DOMAIN):6000,walrus-2.$(DOMAIN):6000,walrus-3.$(DOMAIN):6000
            # [::] covers IPv6 and IPv4, so the pods work with either or both.
            - "--raft-host=[::]"
            - --raft-advertise-host=walrus-$(ORDINAL).$(DOMAIN)
            - "--client-host=[::]"
            - "--admin-host=[::]"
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
              value: walrus.$(NAMESPACE).svc
            # With these, walrus-cli logs in as admin under `kubectl exec`.
            - {name: WALRUS_CLI_TLS_CA, value: /etc/walrus/security/ca.pem}
            - {name: WALRUS_CLI_USER, value: admin}
            - {name: WALRUS_CLI_PASSWORD_FILE, value: /etc/walrus/security/admin.password}
          ports:
            - {name: client, containerPort: 9091}
            - {name: peer, containerPort: 6000}
            - {name: admin, containerPort: 8091}
          # /healthz also answers during recovery, so there is no need for a startup probe.
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          # /readyz fails until the node has caught up, which holds back updates and evictions.
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            # The page cache counts towards this limit.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/walrus}
            - {name: security, mountPath: /etc/walrus/security, readOnly: true}
      volumes:
        - name: security
          # The broker reads the files through `fsGroup`, and refuses a key that all users can read.
          secret: {secretName: walrus-security, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
