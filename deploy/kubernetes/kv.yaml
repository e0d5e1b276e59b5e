# Generated from deploy/helm/kv by scripts/manifests (efed0015c0d1017c).
# A secure three-node cluster. It needs the Secret `kv` and your image. See docs/kubernetes.md.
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
    - { name: redis, port: 6379 }
---
# The clients' initial endpoint. gRPC clients then connect directly to shard leaders.
apiVersion: v1
kind: Service
metadata:
  name: kv
  labels: { app.kubernetes.io/name: kv }
spec:
  selector: { app.kubernetes.io/name: kv }
  ports:
    - { name: grpc, port: 7001 }
    - { name: http, port: 7101 }
    - { name: redis, port: 6379 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv
  labels:
    app.kubernetes.io/name: kv
    kv/update-guard: default
spec:
  serviceName: kv-nodes
  replicas: 3
  # The first node waits for the others, which OrderedReady would never start. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: kv }
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kv
      annotations:
        kubectl.kubernetes.io/default-container: kv-node
    spec:
      # Service links would add KV_* variables, the prefix of the node's settings.
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      # Longer than the preStop hook and shutdown_timeout together, so that leader transfers can finish.
      terminationGracePeriodSeconds: 35
      serviceAccountName: "default"
      automountServiceAccountToken: false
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
          image: registry.example/kv:0.1.2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: DOMAIN
              value: kv-nodes.$(NAMESPACE).svc
            # Set as a variable so that kvctl in the pod also uses it.
            - name: KV_CLUSTER_SECRET_FILE
              value: /etc/kv/secret
            # For kvctl in the pod, whose default also names two ports of a local cluster.
            - { name: KV_ENDPOINTS, value: "127.0.0.1:7001" }
            # Newer settings are variables, which an older image ignores. It would refuse unknown flags.
            - name: KV_TLS_NAMES
              value: kv,kv.$(NAMESPACE),kv.$(NAMESPACE).svc,kv.$(NAMESPACE).svc.cluster.local,kv-nodes.$(NAMESPACE).svc,kv-nodes.$(NAMESPACE).svc.cluster.local,$(POD).kv-nodes.$(NAMESPACE).svc,$(POD).kv-nodes.$(NAMESPACE).svc.cluster.local
            # Kubernetes 1.35 and later copy this label from the machine. Without the label, no zone is set.
            - name: KV_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
          args:
            - --advertise=$(POD).$(DOMAIN):7001
            - --http-advertise=$(POD).$(DOMAIN):7101
            - --redis-listen=[::]:6379
            - --bootstrap
            - --join=kv-0.$(DOMAIN):7001,kv-1.$(DOMAIN):7001,kv-2.$(DOMAIN):7001
            - --memory-budget=1GiB
            - --worker-threads=1
            - "--log-format=json"
          ports:
            - { name: grpc, containerPort: 7001 }
            - { name: http, containerPort: 7101 }
            - { name: redis, containerPort: 6379 }
          # Version 0.1.0 ignores `rejoined`, and its peers use the pod's old address until the DNS record expires.
          startupProbe:
            exec: { command: [sh, -c, 'case "$(kv-node --version)" in "kv-node 0.1.0"*) sleep 30 ;; esac'] }
            periodSeconds: 1
            timeoutSeconds: 60
          livenessProbe:
            httpGet: { path: /livez, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            # Fails until the node has rejoined and caught up, so that a bad update stops at its first pod.
            httpGet: { path: "/readyz?rejoined", port: http }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # Delays SIGTERM, which closes the ports, until the Service has stopped sending connections to this pod.
            preStop:
              exec: { command: [sleep, "5"] }
          # The memory is the budget, plus 25%, plus headroom for a scheduled backup.
          # A CPU limit would make a throttled leader miss its heartbeats.
          resources:
            limits:
              memory: 1536Mi
            requests:
              cpu: "1"
              memory: 1536Mi
          volumeMounts:
            - { name: data, mountPath: /var/lib/kv }
            - { name: secret, mountPath: /etc/kv, readOnly: true }
      volumes:
        - name: secret
          secret: { secretName: "kv", defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
---
# Refuses an update that would stop a second pod. Kubernetes' own updates ignore the disruption budget.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: kv-update-guard.default.kv
  labels: { app.kubernetes.io/name: kv }
spec:
  matchConstraints:
    # Selects by label, because these objects may be applied to another namespace than they were rendered for.
    objectSelector:
      matchLabels: { kv/update-guard: "default" }
    resourceRules:
      - { apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], resourceNames: [kv], operations: [UPDATE] }
  matchConditions:
    - name: replaces-pods
      expression: >-
        object.spec.updateStrategy.type == 'RollingUpdate' &&
        (object.spec.template != oldObject.spec.template || object.spec.updateStrategy != oldObject.spec.updateStrategy)
  variables:
    - { name: ready, expression: "oldObject.status.?readyReplicas.orValue(0)" }
    # An update has stopped at the last pod, which is also the first that the next update replaces.
    - name: repairsLastPod
      expression: >-
        object.spec.updateStrategy == oldObject.spec.updateStrategy &&
        oldObject.status.?currentRevision != oldObject.status.?updateRevision &&
        oldObject.spec.updateStrategy.?rollingUpdate.?partition.orValue(0) == 0 &&
        oldObject.status.?currentReplicas.orValue(0) == oldObject.spec.replicas - 1 &&
        variables.ready == oldObject.spec.replicas - 1
  validations:
    - expression: variables.ready == 0 || variables.ready >= oldObject.spec.replicas || variables.repairsLastPod
      message: >-
        a pod is not ready, and an update would stop another one, which can leave shards without a quorum: wait until
        all pods are ready, or update the pods by hand (docs/kubernetes.md#updates)
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: kv-update-guard.default.kv
  labels: { app.kubernetes.io/name: kv }
spec:
  policyName: kv-update-guard.default.kv
  validationActions: [Deny]
