{{- /* Reports together all errors that values.schema.json cannot express or explain. Renders nothing. */}}
{{- $errors := include "kv.etcdErrors" . | fromJsonArray }}
{{- $name := include "kv.name" . }}
{{- /* A pod's revision label is the StatefulSet's name and 11 more characters, and may have 63. */}}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,50}[a-z0-9])?$" $name) }}
{{- $errors = append $errors (printf "the name %q must begin with a letter and have at most 52 of a-z, 0-9 and '-': set fullnameOverride" $name) }}
{{- end }}
{{- /* Helm resets the values that an upgrade omits, and Kubernetes would stop the surplus pods together. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if gt (sub .spec.replicas $.Values.replicas) 1 }}
{{- $errors = append $errors (printf "replicas would drop from %v to %v, which can leave shards without a quorum: keep the number, or drain and remove one node at a time" .spec.replicas $.Values.replicas) }}
{{- end }}
{{- /* The seeds, unlike spec.replicas, also tell a single node from a cluster that was scaled down with kubectl. */}}
{{- if and (gt (int $.Values.replicas) 1) (has (printf "--join=%s-0.$(DOMAIN):7001" $name) (first .spec.template.spec.containers).args) }}
{{- $errors = append $errors "replicas cannot grow from 1, because the keyspaces of a single node would keep one copy: set replicas=1, or install another release and restore a backup into it" }}
{{- end }}
{{- end }}
{{- if eq (int .Values.replicas) 2 }}
{{- $errors = append $errors "replicas must be at least 3, or 1 for development: two nodes survive the loss of neither" }}
{{- end }}
{{- if lt (include "kv.mebibytes" .Values.memory.budget | int) 128 }}
{{- $errors = append $errors "memory.budget must be at least 128Mi" }}
{{- end }}
{{- $limit := (include "kv.resources" . | fromYaml).limits.memory }}
{{- if lt (include "kv.mebibytes" $limit | int) (include "kv.peakMebibytes" . | int) }}
{{- $errors = append $errors (printf "resources.limits.memory must be at least %sMi, which is memory.budget plus 25%%: raise the limit, or lower memory.budget" (include "kv.peakMebibytes" .)) }}
{{- end }}
{{- if and (.Values.ingress).enabled (not .Values.ingress.host) }}
{{- $errors = append $errors "ingress.host is required: set the DNS name of the console and REST" }}
{{- end }}
{{- if and .Values.tls.certManager.enabled (not .Values.tls.certManager.issuerRef.name) }}
{{- $errors = append $errors "tls.certManager.issuerRef.name is required: name an issuer that can sign cluster-internal names" }}
{{- end }}
{{- if hasKey .Values.podLabels "app.kubernetes.io/name" }}
{{- $errors = append $errors "podLabels cannot change app.kubernetes.io/name, which selects the pods: set fullnameOverride" }}
{{- end }}
{{- $remedies := dict "memory_budget" "set memory.budget" "tls_names" "set tls.extraNames" "redis_listen" "set redis.enabled" "redis_cluster_listen" "set redis.clusterEnabled" "cluster_secret_file" "set clusterSecretName" }}
{{- range list "data_dir" "listen" "advertise" "http_listen" "http_advertise" "bootstrap" "join" }}
{{- $_ := set $remedies . "remove it" }}
{{- end }}
{{- if include "kv.etcdListen" . }}
{{- $_ := set $remedies "etcd_listen" "move its ports to etcd.stores" }}
{{- end }}
{{- if .Values.tls.clientCaSecretName }}
{{- $_ := set $remedies "tls_client_ca" "remove it, or tls.clientCaSecretName" }}
{{- end }}
{{- range $key, $_ := .Values.settings }}
{{- if hasKey $remedies $key }}
{{- $errors = append $errors (printf "settings.%s is managed by the chart: %s" $key (get $remedies $key)) }}
{{- else if not (regexMatch "^[a-z0-9_]+$" $key) }}
{{- $errors = append $errors (printf "settings.%s is not the name of a setting: write %s" $key (snakecase $key)) }}
{{- end }}
{{- end }}
{{- with concat $errors (include "kv.checkedValues" . | fromJson).errors }}
{{- fail (print "invalid values:\n- " (join "\n- " .)) }}
{{- end }}
{{- with include "kv.updateError" . }}
{{- fail . }}
{{- end }}
