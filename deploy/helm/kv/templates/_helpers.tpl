{{/* `helm upgrade --reuse-values` keeps an older chart's defaults, so templates must not rely on newer values. */}}

{{- define "kv.name" -}}
{{ .Values.fullnameOverride | default (ternary .Release.Name (print .Release.Name "-kv") (contains "kv" .Release.Name)) }}
{{- end }}

{{/* Also the StatefulSet's selector, which is immutable: another label would break upgrades. */}}
{{- define "kv.labels" -}}
{ app.kubernetes.io/name: {{ include "kv.name" . }} }
{{- end }}

{{- define "kv.image" -}}
{{- $tag := ternary "" .Values.image.tag (kindIs "invalid" .Values.image.tag) -}}
{{ .Values.image.repository }}:{{ include "kv.text" $tag | default .Chart.AppVersion }}
{{- end }}

{{/* Prints "true" without access to the cluster, as under `helm template`: lookup then returns not even an empty list. */}}
{{- define "kv.isOffline" -}}
{{ if not (lookup "apps/v1" "StatefulSet" .Release.Namespace "") }}true{{ end }}
{{- end }}

{{- define "kv.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary (include "kv.name" .) "default" .Values.serviceAccount.create) }}
{{- end }}

{{- define "kv.clusterSecret" -}}
{{ .Values.clusterSecretName | default (include "kv.name" .) }}
{{- end }}

{{/* At most three pods, so that scaling beyond them restarts none. */}}
{{- define "kv.seeds" -}}
{{ range until (min 3 .Values.replicas | int) }}{{ if . }},{{ end }}{{ include "kv.name" $ }}-{{ . }}.$(DOMAIN):7001{{ end }}
{{- end }}

{{/* The open ports by name, as YAML. */}}
{{- define "kv.ports" -}}
grpc: 7001
http: 7101
{{ if .Values.redis.enabled }}redis: 6379{{ end }}
{{ if .Values.redis.clusterEnabled }}redis-cluster: 6380{{ end }}
{{- range $name, $etcd := include "kv.etcdPorts" . | fromYaml }}
{{ $name }}: {{ $etcd.port }}
{{- end }}
{{- end }}

{{/* The names that clients may dial, comma-separated. Takes `root`, `namespace` and `pod`. */}}
{{- define "kv.dnsNames" -}}
{{- $name := include "kv.name" .root }}
{{- $qualified := list (print $name "." .namespace ".svc") (print $name "-nodes." .namespace ".svc") (print .pod "." $name "-nodes." .namespace ".svc") }}
{{- $names := list $name (print $name "." .namespace) }}
{{- range $qualified }}
{{- $names = concat $names (list . (print . "." $.root.Values.tls.clusterDomain)) }}
{{- end }}
{{- concat $names .root.Values.tls.extraNames | join "," }}
{{- end }}

{{/* The document for `kvctl apply`; empty if there is nothing to apply. */}}
{{- define "kv.apply" -}}
{{- $document := (include "kv.checkedValues" . | fromJson).apply }}
{{- range $keyspace, $_ := (.Values.etcd).stores }}
{{- $_ := merge $document (dict "keyspaces" (dict $keyspace (dict "etcd" true))) }}
{{- end }}
{{- if .Values.monitoring.enabled }}
{{- $name := print (include "kv.name" .) "-metrics" }}
{{- $_ := merge $document (dict "roles" (dict $name (dict "grants" (list "observe")))) }}
{{- $_ := merge $document (dict "users" (dict $name (dict "roles" (list $name)))) }}
{{- end }}
{{- with .Values.backup.target }}
{{- $_ := merge $document (dict "backup_schedules" (dict "helm" (set (deepCopy $.Values.backup.schedule) "target" .))) }}
{{- end }}
{{- with $document }}{{ toPrettyJson . }}{{ end }}
{{- end }}

{{/* The fields that the pods of the nodes, the Job and the test share. */}}
{{- define "kv.podFields" -}}
# Service links would add KV_* variables, the prefix of the node's settings.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "kv.containerFields" -}}
image: {{ include "kv.image" . }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- define "kv.scriptResources" -}}
resources:
  requests: { cpu: 50m, memory: 128Mi }
  limits: { memory: 128Mi }
{{- end }}

{{- define "kv.env" -}}
- name: NAMESPACE
  valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
- name: DOMAIN
  value: {{ include "kv.name" . }}-nodes.$(NAMESPACE).svc
# Set as a variable so that kvctl in the pod also uses it.
- name: KV_CLUSTER_SECRET_FILE
  value: /etc/kv/secret
{{- end }}
