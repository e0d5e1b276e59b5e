{{- if include "kv.apply" . }}
{{- $name := include "kv.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-setup
  labels: {{ include "kv.labels" . }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-setup
  labels: {{ include "kv.labels" . }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  activeDeadlineSeconds: 900
  backoffLimit: 4
  template:
    metadata:
      # Not the nodes' label, which the Services and the disruption budget select.
      labels: { app.kubernetes.io/name: {{ $name }}-setup }
    spec:
      {{- include "kv.podFields" . | nindent 6 }}
      restartPolicy: Never
      serviceAccountName: {{ $name }}-setup
      automountServiceAccountToken: {{ .Values.monitoring.enabled }}
      containers:
        - name: setup
          {{- include "kv.containerFields" . | nindent 10 }}
          {{- include "kv.scriptResources" . | nindent 10 }}
          command: [bash, /opt/kv/setup.sh]
          env:
            {{- include "kv.env" . | nindent 12 }}
            - name: KV_ENDPOINTS
              value: {{ include "kv.seeds" . }}
            {{- if .Values.monitoring.enabled }}
            # The name of the user, the Secret and the PodMonitor.
            - { name: METRICS_NAME, value: {{ $name }}-metrics }
            {{- end }}
            {{- with .Values.applyEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          volumeMounts:
            - { name: scripts, mountPath: /opt/kv, readOnly: true }
            - { name: secret, mountPath: /etc/kv, readOnly: true }
            {{- if .Values.monitoring.enabled }}
            - { name: metrics, mountPath: /etc/kv-metrics, readOnly: true }
            - { name: scratch, mountPath: /run/kv }
            {{- end }}
      volumes:
        - { name: scripts, configMap: { name: {{ $name }}-scripts } }
        - { name: secret, secret: { secretName: {{ include "kv.clusterSecret" . | quote }}, defaultMode: 0440 } }
        {{- if .Values.monitoring.enabled }}
        - { name: metrics, secret: { secretName: {{ $name }}-metrics, defaultMode: 0440 } }
        - { name: scratch, emptyDir: { medium: Memory } }
        {{- end }}
{{- end }}
