{{- if include "kv.hasAdmissionPolicy" . }}
{{- $name := include "kv.name" . }}
{{- $policy := printf "kv-update-guard.%s.%s" .Release.Namespace $name }}
{{- /*
A policy on the deletion of pods could delay an update instead, but would need the StatefulSet as a parameter. The API
server stops refreshing a parameter of a built-in kind for good once its last binding was deleted (kubernetes#130887).
*/}}
# Refuses an update that would stop a second pod. Kubernetes' own updates ignore the disruption budget.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{ include "kv.labels" . }}
spec:
  matchConstraints:
    # Selects by label, because these objects may be applied to another namespace than they were rendered for.
    objectSelector:
      matchLabels: { kv/update-guard: {{ quote .Release.Namespace }} }
    resourceRules:
      - { apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], resourceNames: [{{ $name }}], operations: [UPDATE] }
  matchConditions:
    - name: replaces-pods
      expression: >-
        object.spec.updateStrategy.type == 'RollingUpdate' &&
        (object.spec.template != oldObject.spec.template || object.spec.updateStrategy != oldObject.spec.updateStrategy)
  variables:
    - { name: ready, expression: "oldObject.status.?readyReplicas.orValue(0)" }
    # An update has stopped at the last pod, which is also the first that the next update replaces.
    - name: repairsLastPod
      expression: >-
        object.spec.updateStrategy == oldObject.spec.updateStrategy &&
        oldObject.status.?currentRevision != oldObject.status.?updateRevision &&
        oldObject.spec.updateStrategy.?rollingUpdate.?partition.orValue(0) == 0 &&
        oldObject.status.?currentReplicas.orValue(0) == oldObject.spec.replicas - 1 &&
        variables.ready == oldObject.spec.replicas - 1
  validations:
    - expression: variables.ready == 0 || variables.ready >= oldObject.spec.replicas || variables.repairsLastPod
      message: >-
        a pod is not ready, and an update would stop another one, which can leave shards without a quorum: wait until
        all pods are ready, or update the pods by hand (docs/kubernetes.md#updates)
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{ include "kv.labels" . }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
{{- end }}
