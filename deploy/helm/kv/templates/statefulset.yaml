{{- $name := include "kv.name" . }}
{{- $labels := include "kv.labels" . }}
{{- $ports := include "kv.ports" . | fromYaml }}
{{- $budget := include "kv.mebibytes" .Values.memory.budget }}
{{- $memory := add $budget (div $budget 4) (include "kv.mebibytes" .Values.memory.headroom) }}
{{- $readsNode := eq .Values.zoneFrom "nodeLabel" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # The first node waits for the others, which OrderedReady would never start. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{- merge (fromYaml $labels) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "kv.podFields" . | nindent 6 }}
      # Longer than shutdown_timeout, so that leader transfers can finish.
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      serviceAccountName: {{ include "kv.serviceAccount" . }}
      automountServiceAccountToken: {{ $readsNode }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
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
            - { name: KV_CONFIG, value: /run/kv/zone.toml }
          volumeMounts:
            - { name: scripts, mountPath: /opt/kv, readOnly: true }
            - { name: zone, mountPath: /run/kv }
      {{- end }}
      containers:
        - name: kv-node
          {{- include "kv.containerFields" . | nindent 10 }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- include "kv.env" . | nindent 12 }}
            # Newer settings are variables, which an older image ignores. It would refuse unknown flags.
            - name: KV_TLS_NAMES
              value: {{ include "kv.dnsNames" (dict "root" . "namespace" "$(NAMESPACE)" "pod" "$(POD)") }}
            {{- if eq .Values.zoneFrom "podLabel" }}
            # Kubernetes 1.35 and later copy this label from the machine. Without the label, no zone is set.
            - name: KV_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            {{- else if $readsNode }}
            - { name: KV_CONFIG, value: /run/kv/zone.toml }
            {{- end }}
            {{- if .Values.tls.certManager.enabled }}
            - { name: KV_TLS_CERT, value: /etc/kv-tls/tls.crt }
            - { name: KV_TLS_KEY, value: /etc/kv-tls/tls.key }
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
            {{- range $protocol, $port := omit $ports "grpc" "http" }}
            - --{{ $protocol }}-listen=0.0.0.0:{{ $port }}
            {{- end }}
            - --bootstrap
            - --join={{ include "kv.seeds" . }}
            - --memory-budget={{ .Values.memory.budget }}B
            {{- if not (hasKey .Values.settings "worker_threads") }}
            - --worker-threads={{ max 1 (div (floor .Values.cpu) 2) }}
            {{- end }}
            {{- range $key, $value := .Values.settings }}
            {{- /* Helm reads numbers as floats, and only toJson prints large ones without an exponent. */}}
            {{- $text := ternary (toJson $value) (join "," $value) (kindIs "float64" $value) }}
            - {{ printf "--%s=%s" (replace "_" "-" $key) $text | quote }}
            {{- end }}
          ports:
            {{- range $protocol, $port := $ports }}
            - { name: {{ $protocol }}, containerPort: {{ $port }} }
            {{- end }}
          livenessProbe:
            httpGet: { path: /livez, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            # Peers may use the pod's old address until the DNS record's TTL expires.
            initialDelaySeconds: 30
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            # No CPU limit: a throttled leader misses its heartbeats.
            requests: { cpu: {{ quote .Values.cpu }}, memory: {{ $memory }}Mi }
            # The memory budget, plus 25%, plus headroom for a scheduled backup.
            limits: { memory: {{ $memory }}Mi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/kv }
            - { name: secret, mountPath: /etc/kv, readOnly: true }
            {{- if $readsNode }}
            - { name: zone, mountPath: /run/kv, readOnly: true }
            {{- end }}
            {{- if .Values.tls.certManager.enabled }}
            - { name: tls, mountPath: /etc/kv-tls, readOnly: true }
            {{- end }}
            {{- if .Values.backup.roleArn }}
            - { name: identity, mountPath: /etc/kv-identity, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: secret
          secret: { secretName: {{ include "kv.clusterSecret" . }}, defaultMode: 0440 }
        {{- if $readsNode }}
        - { name: scripts, configMap: { name: {{ $name }}-scripts } }
        - { name: zone, emptyDir: {} }
        {{- end }}
        {{- if .Values.tls.certManager.enabled }}
        - name: tls
          secret: { secretName: {{ $name }}-tls, defaultMode: 0440 }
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
