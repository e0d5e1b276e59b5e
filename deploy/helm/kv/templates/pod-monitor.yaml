{{- if .Values.monitoring.enabled }}
{{- $name := include "kv.name" . }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-metrics
  labels: {{- mergeOverwrite (include "kv.labels" . | fromYaml) .Values.monitoring.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{ include "kv.labels" . }}
  podMetricsEndpoints:
    - port: http
      scheme: https
      interval: {{ .Values.monitoring.interval }}
      authorization:
        credentials: { name: {{ $name }}-metrics, key: token }
      tlsConfig:
        ca:
          secret: { name: {{ $name }}-metrics, key: ca.crt }
        # For this name a node presents the certificate from the cluster's own CA, also with cert-manager.
        serverName: node.kv.internal
      # The alerts and the dashboard use these labels.
      relabelings:
        - { action: replace, targetLabel: job, replacement: kv }
        - { action: replace, targetLabel: cluster, replacement: {{ .Release.Namespace }}/{{ $name }} }
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
---
# The setup Job fills this Secret. Creating it here lets the Job's role name it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-metrics
  labels: {{ include "kv.labels" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-setup
  labels: {{ include "kv.labels" . }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-metrics], verbs: [patch] }
  - { apiGroups: [monitoring.coreos.com], resources: [podmonitors], resourceNames: [{{ $name }}-metrics], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-setup
  labels: {{ include "kv.labels" . }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-setup }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-setup, namespace: {{ quote .Release.Namespace }} }
{{- end }}
