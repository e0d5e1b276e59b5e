# A closed cluster of three nodes. It needs the secret `kv` and your image: docs/deployment.md.
apiVersion: v1
kind: Service
metadata:
  name: kv-nodes
  labels: { app.kubernetes.io/name: kv }
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other by these names.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: kv }
  ports:
    - { name: grpc, port: 7001 }
    - { name: http, port: 7101 }
---
# Where clients begin; from there they go to the nodes that lead.
apiVersion: v1
kind: Service
metadata:
  name: kv
  labels: { app.kubernetes.io/name: kv }
spec:
  selector: { app.kubernetes.io/name: kv }
  ports:
    - { name: grpc, port: 7001 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv
  labels: { app.kubernetes.io/name: kv }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: kv }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv
  labels: { app.kubernetes.io/name: kv }
spec:
  serviceName: kv-nodes
  replicas: 3
  # The first node waits for the others, which OrderedReady would never start. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: kv }
  template:
    metadata:
      labels: { app.kubernetes.io/name: kv }
    spec:
      # Above shutdown_timeout, so that leaderships are handed over.
      terminationGracePeriodSeconds: 30
      # They would be variables that begin with KV_, as settings do.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        # Two replicas on one machine fail together.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: kv }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: kv }
      containers:
        - name: kv-node
          image: registry.example/kv:0.1.0
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: DOMAIN
              value: kv-nodes.$(NAMESPACE).svc
            # A variable, so that kvctl in the pod has it too.
            - name: KV_CLUSTER_SECRET_FILE
              value: /etc/kv/secret
          args:
            - --advertise=$(POD).$(DOMAIN):7001
            - --http-advertise=$(POD).$(DOMAIN):7101
            - --bootstrap
            - --join=kv-0.$(DOMAIN):7001,kv-1.$(DOMAIN):7001,kv-2.$(DOMAIN):7001
            - --memory-budget=1GiB
            - --worker-threads=1
            - --log-format=json
          ports:
            - { name: grpc, containerPort: 7001 }
            - { name: http, containerPort: 7101 }
          livenessProbe:
            httpGet: { path: /livez, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            # Others may have the pod's old address for as long as the cluster's DNS keeps it.
            initialDelaySeconds: 30
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            # No limit on processors: a leader that is throttled misses its heartbeats.
            requests: { cpu: "1", memory: 1536Mi }
            # The budget, a quarter more, and a scheduled backup.
            limits: { memory: 1536Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/kv }
            - { name: secret, mountPath: /etc/kv, readOnly: true }
      volumes:
        - name: secret
          secret: { secretName: kv, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
