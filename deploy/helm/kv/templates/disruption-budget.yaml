apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kv.name" . }}
  labels: {{ include "kv.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "kv.labels" . }}
