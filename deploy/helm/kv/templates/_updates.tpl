{{/*
Keeps an update from stopping a pod while another pod is down. With podManagementPolicy Parallel, the StatefulSet
controller replaces pods from the highest number down, and waits only for higher numbers. It ignores the disruption
budget. OrderedReady would wait, but cannot start a cluster, and Kubernetes does not allow changing the policy.
*/}}

{{/* Prints why the controller would stop a ready pod beside one that is down. Needs access to the cluster. */}}
{{- define "kv.updateError" -}}
{{- $name := include "kv.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $set (ne $set.spec.updateStrategy.type "OnDelete") (lt (int $set.status.readyReplicas) (int $set.spec.replicas)) }}
{{- $down := "" }}
{{- range until (min $set.spec.replicas .Values.replicas | int) }}
{{- $podName := printf "%s-%d" $name . }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
{{- $isReady := false }}
{{- range ($pod.status).conditions }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp)) }}
{{- end }}
{{- if not $isReady }}
{{- $down = $podName }}
{{- else if $down }}
{{- printf "%s is not ready, and an update would also stop %s, which can leave shards without a quorum: wait for %s, or update the pods by hand (docs/kubernetes.md#updates)" $down $podName $down }}
{{- break }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Prints "true" if the release has the admission policy of update-guard.yaml. */}}
{{- define "kv.hasAdmissionPolicy" -}}
{{- $choice := ternary .Values.admissionPolicy "auto" (hasKey .Values "admissionPolicy") | toString }}
{{- if eq $choice "auto" }}
{{- if and (include "kv.isOffline" .) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}true{{ end }}
{{- else if eq $choice "true" }}true
{{- end }}
{{- end }}
