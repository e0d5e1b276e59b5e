{{- if or (include "kv.apply" .) (eq .Values.zoneFrom "nodeLabel") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kv.name" . }}-scripts
  labels: {{ include "kv.labels" . }}
data:
  {{- (.Files.Glob "files/*.sh").AsConfig | nindent 2 }}
  apply.json: | {{- include "kv.apply" . | nindent 4 }}
{{- end }}
