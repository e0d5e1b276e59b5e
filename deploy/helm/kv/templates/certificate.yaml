{{- if .Values.tls.certManager.enabled }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "kv.name" . }}
  labels: {{ include "kv.labels" . }}
spec:
  secretName: {{ include "kv.name" . }}-tls
  issuerRef: {{- toYaml .Values.tls.certManager.issuerRef | nindent 4 }}
  commonName: {{ include "kv.name" . }}
  dnsNames:
    {{- include "kv.dnsNames" (dict "root" . "namespace" .Release.Namespace "pod" "*") | splitList "," | toYaml | nindent 4 }}
  usages: [digital signature, key encipherment, server auth]
  privateKey: { rotationPolicy: Always }
{{- end }}
