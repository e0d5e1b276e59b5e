apiVersion: v1
kind: Service
metadata:
  name: {{ include "kv.name" . }}-nodes
  labels: {{ include "kv.labels" . }}
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other by these names.
  publishNotReadyAddresses: true
  selector: {{ include "kv.labels" . }}
  ports:
    {{- range $name, $port := include "kv.ports" . | fromYaml }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
---
# The clients' initial endpoint. gRPC clients then connect directly to shard leaders.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kv.name" . }}
  labels: {{ include "kv.labels" . }}
  {{- with (.Values.service).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- /* The default is left out, so that an upgrade keeps a type that was set with kubectl. */}}
  {{- if has (.Values.service).type (list "NodePort" "LoadBalancer") }}
  type: {{ .Values.service.type }}
  {{- end }}
  {{- with (.Values.service).loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: {{ include "kv.labels" . }}
  ports:
    {{- range $name, $port := include "kv.ports" . | fromYaml }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
