{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "kv.name" . }}
  labels: {{ include "kv.labels" . }}
spec:
  podSelector:
    matchLabels: {{ include "kv.labels" . }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{ include "kv.labels" . }}
        - podSelector:
            matchLabels: { app.kubernetes.io/name: {{ include "kv.name" . }}-setup }
        - podSelector:
            matchLabels: { app.kubernetes.io/name: {{ include "kv.name" . }}-test }
      ports:
        - port: 7001
    {{- /* A rule with an empty list of peers would admit all sources. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        {{- range include "kv.ports" $ | fromYaml }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
    {{- range include "kv.etcdPorts" . | fromYaml }}
    {{- if .clients }}
    - from: {{- toYaml .clients | nindent 8 }}
      ports:
        - port: {{ .port }}
    {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.scrapers }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        - port: 7101
    {{- end }}
{{- end }}
