# Values that turn on every optional part of the Helm chart.
image: { pullSecrets: [registry], pullPolicy: Always }
clusterSecretName: cluster-secret
cpu: 0.5
memory: { budget: 512Mi }
storage: { className: fast }
zoneFrom: nodeLabel
antiAffinity: preferred
affinity:
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - { weight: 1, preference: { matchExpressions: [{ key: storage, operator: Exists }] } }
resources: { requests: { ephemeral-storage: 1Gi } }
admissionPolicy: true
annotations: { team: storage }
service: { type: LoadBalancer, annotations: { team: storage }, loadBalancerSourceRanges: [192.0.2.0/24] }
ingress: { enabled: true, host: kv.example, className: nginx, tlsSecretName: console, annotations: { team: storage } }
redis: { clusterEnabled: true }
etcd:
  enabled: true
  stores: { events: { port: 2381 } }
tls:
  extraNames: [kv.example]
  certManager: { enabled: true, issuerRef: { name: internal } }
monitoring: { enabled: true, interval: 2s, labels: { release: prometheus } }
networkPolicy: { enabled: true }
backup:
  target: s3://bucket/kv
  region: eu-west-1
  roleArn: arn:aws:iam::123456789012:role/kv-backup
serviceAccount: { annotations: { team: storage } }
settings: { weight: 0.5, log_entries_kept: 2000000, redis_sentinel_names: [one, two], open_to_the_network: false }
apply:
  keyspaces: { orders: { kind: range } }
  roles: { app: { grants: ["read,write:orders"] } }
  users: { app: { roles: [app], password_env: APP_PASSWORD } }
applyEnv: [{ name: APP_PASSWORD, value: only-for-this-test }]
nodeSelector: { disk: ssd }
tolerations: [{ key: storage, operator: Exists }]
podAnnotations: { team: storage }
podLabels: { team: storage }
extraVolumes: [{ name: extra, emptyDir: {} }]
extraVolumeMounts: [{ name: extra, mountPath: /mnt/extra }]
