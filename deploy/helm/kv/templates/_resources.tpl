{{/* The number that a Kubernetes quantity, such as 500m or 1.5Gi, stands for. */}}
{{- define "kv.quantity" -}}
{{- $text := include "kv.text" . }}
{{- $factors := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[A-Za-z]*$" $text }}
{{- mulf (trimSuffix $unit $text) (get $factors $unit) | toJson }}
{{- end }}

{{/* A quantity of memory in whole MiB. */}}
{{- define "kv.mebibytes" -}}
{{ div (include "kv.quantity" . | float64 | int64) 1048576 }}
{{- end }}

{{/* The memory in MiB that a node may reach under load: its budget plus 25%. */}}
{{- define "kv.peakMebibytes" -}}
{{- $budget := include "kv.mebibytes" .Values.memory.budget }}
{{- add $budget (div $budget 4) }}
{{- end }}

{{/* The resources of a node's container, as YAML: `resources`, completed from `cpu` and `memory`. */}}
{{- define "kv.resources" -}}
{{- $given := deepCopy (.Values.resources | default dict) }}
{{- $requests := $given.requests | default dict }}
{{- $limits := $given.limits | default dict }}
{{- $memory := print (add (include "kv.peakMebibytes" .) (include "kv.mebibytes" .Values.memory.headroom)) "Mi" }}
{{- range $name, $default := dict "cpu" (include "kv.text" .Values.cpu) "memory" $memory }}
{{- /* Kubernetes refuses a request above its limit. */}}
{{- $limit := get $limits $name | default $default }}
{{- $isLower := lt (include "kv.quantity" $limit | float64) (include "kv.quantity" $default | float64) }}
{{- $_ := set $requests $name (get $requests $name | default (ternary $limit $default $isLower)) }}
{{- end }}
{{- $isHigher := gt (include "kv.mebibytes" $requests.memory | int64) (include "kv.mebibytes" $memory | int64) }}
{{- $_ := set $limits "memory" ($limits.memory | default (ternary $requests.memory $memory $isHigher)) }}
{{- merge (dict "requests" $requests "limits" $limits) (omit $given "requests" "limits") | toYaml }}
{{- end }}
