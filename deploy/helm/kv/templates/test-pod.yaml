{{- /* Left out of `helm template`, whose output kubectl would apply with this pod. */}}
{{- if not (include "kv.isOffline" .) }}
{{- $name := include "kv.name" . }}
# `helm test`: every shard can serve, and the clients' Service leads to the cluster.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  # Not the nodes' label, which the Services and the disruption budget select.
  labels: { app.kubernetes.io/name: {{ $name }}-test }
  annotations:
    helm.sh/hook: test
    # The pod stays until the next test, because `helm test --logs` reads its log afterwards.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "kv.podFields" . | nindent 2 }}
  restartPolicy: Never
  serviceAccountName: {{ include "kv.serviceAccount" . | quote }}
  automountServiceAccountToken: false
  containers:
    - name: test
      {{- include "kv.containerFields" . | nindent 6 }}
      {{- include "kv.scriptResources" . | nindent 6 }}
      command: [kvctl, health]
      env:
        {{- include "kv.env" . | nindent 8 }}
        - name: KV_ENDPOINTS
          value: {{ $name }}.$(NAMESPACE).svc:7001
      volumeMounts:
        - { name: secret, mountPath: /etc/kv, readOnly: true }
  volumes:
    - { name: secret, secret: { secretName: {{ include "kv.clusterSecret" . | quote }}, defaultMode: 0440 } }
{{- end }}
