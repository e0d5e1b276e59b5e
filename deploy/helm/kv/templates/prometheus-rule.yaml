{{- if and .Values.monitoring.enabled .Values.monitoring.alerts }}
{{- $cluster := printf "%s/%s" .Release.Namespace (include "kv.name" .) }}
{{- $rules := (first (.Files.Get "files/rules.yaml" | fromYaml).groups).rules }}
{{- /* Restricts each selector to this release, so that two releases do not raise each other's alerts. */}}
{{- range $rules }}
{{- $scoped := regexReplaceAll `\b(up|kv_\w+)\b(?:\{([^}]*)\})?` .expr (printf `${1}{cluster=%q,${2}}` $cluster) }}
{{- $_ := set . "expr" (replace ",}" "}" $scoped) }}
{{- $_ := set .labels "namespace" $.Release.Namespace }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "kv.name" . }}
  labels: {{- mergeOverwrite (include "kv.labels" . | fromYaml) .Values.monitoring.labels | toYaml | nindent 4 }}
spec:
  groups:
    - name: kv
      rules:
        {{- toYaml $rules | nindent 8 }}
        # A pod without an address is not a target, so KvNodeDown cannot report it.
        - alert: KvPodMissing
          expr: (count(up{cluster={{ quote $cluster }},job="kv"}) or vector(0)) < {{ .Values.replicas }}
          for: 5m
          labels: { severity: warning, cluster: {{ $cluster }}, namespace: {{ quote .Release.Namespace }} }
          annotations:
            summary: Prometheus finds fewer than {{ .Values.replicas }} pods of {{ $cluster }}
            runbook: docs/kubernetes.md#monitoring
{{- end }}
