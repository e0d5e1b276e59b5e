{{- if (.Values.ingress).enabled }}
{{- $ingress := .Values.ingress }}
{{- /* Nodes accept credentials from another machine only over TLS. */}}
{{- $defaults := dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS" }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "kv.name" . }}
  labels: {{ include "kv.labels" . }}
  annotations: {{- mergeOverwrite $defaults ($ingress.annotations | default dict) | toYaml | nindent 4 }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $ingress.host }}]
      {{- with $ingress.tlsSecretName }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: {{ include "kv.name" . }}, port: { name: http } }
{{- end }}
