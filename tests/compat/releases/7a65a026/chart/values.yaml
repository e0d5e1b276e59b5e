# docs/kubernetes.md explains these values by task.

# The name of the StatefulSet and the client Service. Default: the release's name, with "-kv" unless it contains "kv".
fullnameOverride: ""

image:
  # No image is published: build deploy/docker/Dockerfile and push it to your registry.
  repository: registry.example/kv
  # Default: the chart's appVersion.
  tag: ""
  # Always, IfNotPresent or Never. Default: Kubernetes' choice for the tag.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# At least 3, or 1 for development. Drain and remove a node before you lower it.
replicas: 3

# A ValidatingAdmissionPolicy that refuses an update while a pod is down: true, false or auto. Creating it needs
# cluster-wide permissions. auto adds it only under `helm template`, because `helm upgrade` checks the pods itself.
admissionPolicy: auto

# An existing Secret with the output of `kvctl cluster-secret` under the key `secret`. Default: the StatefulSet's name.
clusterSecretName: ""

# The CPU request in cores, such as 2 or 500m. Each core gets a worker thread.
cpu: 1
memory:
  # Such as 512Mi or 1.5Gi. The container's request and limit are the budget, plus 25%, plus the headroom.
  budget: 1Gi
  # For a scheduled backup and for large Redis commands.
  headroom: 256Mi
# Requests and limits of the nodes' container. Each replaces the one that follows from cpu and memory.
resources: {}

# Kubernetes does not allow changing these after the installation.
storage:
  size: 20Gi
  # Default: the cluster's default StorageClass.
  className: ""

# Where a pod finds its zone: podLabel (Kubernetes 1.35 and later), nodeLabel (creates a ClusterRole) or none.
zoneFrom: podLabel
# Whether the pods must run on different machines: required or preferred.
antiAffinity: required
# More affinity rules for the pods of the nodes. A podAntiAffinity here replaces antiAffinity.
affinity: {}

# The clients' Service.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}
  # The networks that a LoadBalancer admits. Default: all.
  loadBalancerSourceRanges: []

# An Ingress for the console and REST.
ingress:
  enabled: false
  host: ""
  # Default: the cluster's default IngressClass.
  className: ""
  # A Secret with the certificate for the host. Default: the controller's own certificate.
  tlsSecretName: ""
  # The controller must use HTTPS to the pods. The chart adds the annotation for ingress-nginx.
  annotations: {}

redis:
  # Port 6379, for ordinary and Sentinel clients.
  enabled: true
  # Port 6380, for Redis Cluster clients.
  clusterEnabled: false

etcd:
  # Port 2379, which serves each user's etcd_keyspace, or else the keyspace `etcd`.
  enabled: false
  # NetworkPolicy peers that may connect only to port 2379.
  clients: []
  # etcd keyspaces, which the setup Job creates. Their other fields, tenants and users belong in `apply`. A store may
  # have its own `port`, and `clients` for that port, as in `events: { port: 2381 }`. A new port restarts the pods.
  stores: {}

tls:
  clusterDomain: cluster.local
  # DNS names for the certificates, besides those of the Services and pods.
  extraNames: []
  # An existing Secret with the CAs of client certificates under the key `ca.crt`. Each can name any user.
  clientCaSecretName: ""
  certManager:
    enabled: false
    issuerRef:
      name: ""
      kind: Issuer
      group: cert-manager.io

# A PodMonitor, its credentials and a PrometheusRule. Needs the Prometheus operator.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects PodMonitors and rules.
  labels: {}
  interval: 15s
  alerts: true

# Both lists hold NetworkPolicy peers. An empty list admits none.
networkPolicy:
  enabled: false
  # May connect to all ports. Default: the pods of this namespace.
  clients:
    - podSelector: {}
  # May connect to the HTTP port. Default: the Prometheus operator's servers in any namespace.
  scrapers:
    - namespaceSelector: {}
      podSelector:
        matchLabels: { app.kubernetes.io/name: prometheus }

backup:
  # s3://BUCKET/PREFIX. Setting it creates the backup schedule `helm`.
  target: ""
  region: ""
  # The URL of a store other than Amazon's.
  endpoint: ""
  # The role that the nodes assume with their service account's token, and that token's audience.
  roleArn: ""
  audience: sts.amazonaws.com
  # The other fields of a backup schedule, as in docs/apply.md.
  schedule:
    every: 1d
    keep: 30d
    users: true

serviceAccount:
  create: true
  # Default: the StatefulSet's name, or `default` if create is false.
  name: ""
  annotations: {}

# Node settings, as in docs/configuration.md. A change restarts the pods.
# Here and in apply, quote text that YAML 1.1 would take for a Boolean or a number, such as "no" and "007".
settings:
  log_format: json

# A document for `kvctl apply`, which a Job applies after each installation and upgrade.
apply: {}
# Variables of that Job, such as those that `password_env` names.
applyEnv: []

# For the pods of the nodes and of the Job.
nodeSelector: {}
tolerations: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

# For the StatefulSet.
annotations: {}

# For the pods of the nodes.
podAnnotations: {}
podLabels: {}
priorityClassName: ""
# How long a stopping pod keeps serving, so that the Service and load balancers drop it first.
shutdownDelaySeconds: 5
# The time to stop after that delay. Longer than shutdown_timeout, so that leader transfers can finish.
terminationGracePeriodSeconds: 30
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
