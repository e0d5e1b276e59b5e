{{- $name := include "kv.name" . }}
{{- $labels := include "kv.labels" . }}
{{- $ports := include "kv.ports" . | fromYaml }}
{{- $resources := include "kv.resources" . | fromYaml }}
{{- $settings := (include "kv.checkedValues" . | fromJson).settings }}
{{- $affinity := .Values.affinity | default dict }}
{{- $delay := ternary .Values.shutdownDelaySeconds 5 (hasKey .Values "shutdownDelaySeconds") | int }}
{{- $readsNode := eq .Values.zoneFrom "nodeLabel" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- if include "kv.hasAdmissionPolicy" . }}
  labels: {{- set (fromYaml $labels) "kv/update-guard" .Release.Namespace | toYaml | nindent 4 }}
  {{- else }}
  labels: {{ $labels }}
  {{- end }}
  {{- with .Values.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # The first node waits for the others, which OrderedReady would never start. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  {{- /* No updateStrategy, so that an upgrade keeps the OnDelete that docs/kubernetes.md sets for a repair. */}}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{- merge (fromYaml $labels) .Values.podLabels | toYaml | nindent 8 }}
      {{- $defaultContainer := dict "kubectl.kubernetes.io/default-container" "kv-node" }}
      annotations: {{- merge (dict) (.Values.podAnnotations | default dict) $defaultContainer | toYaml | nindent 8 }}
    spec:
      {{- include "kv.podFields" . | nindent 6 }}
      # Longer than the preStop hook and shutdown_timeout together, so that leader transfers can finish.
      terminationGracePeriodSeconds: {{ add (.Values.terminationGracePeriodSeconds | default 30) $delay }}
      serviceAccountName: {{ include "kv.serviceAccount" . | quote }}
      automountServiceAccountToken: {{ $readsNode }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
        {{- with $affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey $affinity "podAntiAffinity") }}
        # Two replicas on one machine fail together.
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ $labels }}
          {{- end }}
        {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $labels }}
      {{- if $readsNode }}
      initContainers:
        - name: zone
          {{- include "kv.containerFields" . | nindent 10 }}
          {{- include "kv.scriptResources" . | nindent 10 }}
          command: [bash, /opt/kv/zone.sh]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: KV_CONFIG, value: /var/lib/kv/zone.toml }
          volumeMounts:
            - { name: scripts, mountPath: /opt/kv, readOnly: true }
            # Not an emptyDir, because `kubectl drain` refuses to evict a pod that has one.
            - { name: data, mountPath: /var/lib/kv }
      {{- end }}
      containers:
        - name: kv-node
          {{- include "kv.containerFields" . | nindent 10 }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- include "kv.env" . | nindent 12 }}
            {{- /* Server-side apply refuses a variable that is listed twice. */}}
            {{- if not (contains `"name":"KV_ENDPOINTS"` (toJson .Values.extraEnv)) }}
            # For kvctl in the pod, whose default also names two ports of a local cluster.
            - { name: KV_ENDPOINTS, value: "127.0.0.1:7001" }
            {{- end }}
            # Newer settings are variables, which an older image ignores. It would refuse unknown flags.
            - name: KV_TLS_NAMES
              value: {{ include "kv.dnsNames" (dict "root" . "namespace" "$(NAMESPACE)" "pod" "$(POD)") }}
            {{- if eq .Values.zoneFrom "podLabel" }}
            # Kubernetes 1.35 and later copy this label from the machine. Without the label, no zone is set.
            - name: KV_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            {{- else if $readsNode }}
            - { name: KV_CONFIG, value: /var/lib/kv/zone.toml }
            {{- end }}
            {{- if .Values.tls.certManager.enabled }}
            - { name: KV_TLS_CERT, value: /etc/kv-tls/tls.crt }
            - { name: KV_TLS_KEY, value: /etc/kv-tls/tls.key }
            {{- end }}
            {{- if .Values.tls.clientCaSecretName }}
            - { name: KV_TLS_CLIENT_CA, value: /etc/kv-client-ca/ca.crt }
            {{- end }}
            {{- with include "kv.etcdListen" . }}
            - { name: KV_ETCD_LISTEN, value: {{ quote . }} }
            {{- end }}
            {{- with .Values.backup.region }}
            - { name: AWS_REGION, value: {{ quote . }} }
            {{- end }}
            {{- with .Values.backup.endpoint }}
            - { name: AWS_ENDPOINT_URL, value: {{ quote . }} }
            {{- end }}
            {{- with .Values.backup.roleArn }}
            - { name: AWS_ROLE_ARN, value: {{ quote . }} }
            - { name: AWS_WEB_IDENTITY_TOKEN_FILE, value: /etc/kv-identity/token }
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          args:
            - --advertise=$(POD).$(DOMAIN):7001
            - --http-advertise=$(POD).$(DOMAIN):7101
            {{- range $protocol, $port := pick $ports "redis" "redis-cluster" }}
            - --{{ $protocol }}-listen=[::]:{{ $port }}
            {{- end }}
            - --bootstrap
            - --join={{ include "kv.seeds" . }}
            {{- if regexMatch "^[0-9]+[MG]i$" .Values.memory.budget }}
            - --memory-budget={{ .Values.memory.budget }}B
            {{- else }}
            - --memory-budget={{ include "kv.mebibytes" .Values.memory.budget }}MiB
            {{- end }}
            {{- if not (hasKey $settings "worker_threads") }}
            {{- $cores := max 1 (include "kv.quantity" $resources.requests.cpu | floor) }}
            - --worker-threads={{ $cores }}
            {{- /* As many shards as nodes with these cores have by default. The flag would override the variable. */}}
            {{- $hasVariable := contains `"name":"KV_DEFAULT_SHARDS"` (toJson .Values.extraEnv) }}
            {{- if and (gt $cores 1) (not (hasKey $settings "default_shards")) (not $hasVariable) }}
            - --default-shards={{ max 1 (div (mul (div $cores 2) (min 3 .Values.replicas)) 4) }}
            {{- end }}
            {{- end }}
            {{- range $key, $text := $settings }}
            - {{ printf "--%s=%s" (replace "_" "-" $key) $text | quote }}
            {{- end }}
          ports:
            {{- range $protocol, $port := $ports }}
            - { name: {{ $protocol }}, containerPort: {{ $port }} }
            {{- end }}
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
          {{- if $delay }}
          lifecycle:
            # Delays SIGTERM, which closes the ports, until the Service has stopped sending connections to this pod.
            preStop:
              exec: { command: [sleep, "{{ $delay }}"] }
          {{- end }}
          # The memory is the budget, plus 25%, plus headroom for a scheduled backup.
          # A CPU limit would make a throttled leader miss its heartbeats.
          resources: {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/kv }
            - { name: secret, mountPath: /etc/kv, readOnly: true }
            {{- if .Values.tls.certManager.enabled }}
            - { name: tls, mountPath: /etc/kv-tls, readOnly: true }
            {{- end }}
            {{- if .Values.tls.clientCaSecretName }}
            - { name: kv-client-ca, mountPath: /etc/kv-client-ca, readOnly: true }
            {{- end }}
            {{- if .Values.backup.roleArn }}
            - { name: identity, mountPath: /etc/kv-identity, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: secret
          secret: { secretName: {{ include "kv.clusterSecret" . | quote }}, defaultMode: 0440 }
        {{- if $readsNode }}
        - { name: scripts, configMap: { name: {{ $name }}-scripts } }
        {{- end }}
        {{- if .Values.tls.certManager.enabled }}
        - name: tls
          secret: { secretName: {{ $name }}-tls, defaultMode: 0440 }
        {{- end }}
        {{- with .Values.tls.clientCaSecretName }}
        # Only the certificate, because the Secret may also hold the CA's key.
        - name: kv-client-ca
          secret: { secretName: {{ quote . }}, items: [{ key: ca.crt, path: ca.crt }] }
        {{- end }}
        {{- if .Values.backup.roleArn }}
        - name: identity
          projected:
            sources:
              - serviceAccountToken: { audience: {{ quote .Values.backup.audience }}, path: token }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
