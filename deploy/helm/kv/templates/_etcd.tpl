{{/* The etcd ports by name, as YAML. Each has its `port`, its entry of etcd_listen, and its `clients`. */}}
{{- define "kv.etcdPorts" -}}
{{- $ports := dict }}
{{- if (.Values.etcd).enabled }}
{{- $_ := set $ports "etcd" (dict "port" 2379 "listen" "[::]:2379" "clients" .Values.etcd.clients) }}
{{- end }}
{{- range $keyspace, $store := (.Values.etcd).stores }}
{{- with ($store).port }}
{{- /* A port's name has at most 15 characters, so it cannot hold the keyspace's. */}}
{{- $_ := set $ports (print "etcd-" .) (dict "port" . "listen" (print "[::]:" . "=" $keyspace) "clients" $store.clients) }}
{{- end }}
{{- end }}
{{- toYaml $ports }}
{{- end }}

{{/* The setting etcd_listen. MemberList advertises these ports with the pod's name, which its certificate has. */}}
{{- define "kv.etcdListen" -}}
{{- $entries := list }}
{{- range include "kv.etcdPorts" . | fromYaml }}
{{- $entries = append $entries .listen }}
{{- end }}
{{- join "," $entries }}
{{- end }}

{{/* The errors in the value `etcd`, as a JSON list. */}}
{{- define "kv.etcdErrors" -}}
{{- $errors := list }}
{{- $etcd := .Values.etcd | default dict }}
{{- $owners := dict "7001" "gRPC" "7101" "HTTP" "6379" "Redis" "6380" "Redis Cluster" }}
{{- if $etcd.enabled }}
{{- $_ := set $owners "2379" "etcd.enabled" }}
{{- else if $etcd.clients }}
{{- $errors = append $errors "etcd.clients needs the port that it admits to: set etcd.enabled" }}
{{- end }}
{{- range $keyspace, $store := $etcd.stores }}
{{- $path := print "etcd.stores." $keyspace }}
{{- if has $keyspace (list "true" "false") }}
{{- $errors = append $errors (print $path " has a name that Helm read as a Boolean: put a name such as no, off, yes or on in quotes") }}
{{- else if or (has $keyspace (list "default" "system")) (not (regexMatch "^[a-z0-9_-]{1,64}$" $keyspace)) }}
{{- $errors = append $errors (print $path " needs another name: 1 to 64 of a-z, 0-9, '-' and '_', but not default or system") }}
{{- end }}
{{- if ($store).port }}
{{- with get $owners (print $store.port) }}
{{- $errors = append $errors (printf "%s.port is the port of %s: choose another one" $path .) }}
{{- end }}
{{- $_ := set $owners (print $store.port) $path }}
{{- else if ($store).clients }}
{{- $errors = append $errors (print $path ".clients needs the port that it admits to: set a port, or use etcd.clients") }}
{{- else if not $etcd.enabled }}
{{- $errors = append $errors (print $path " is served on no port: set its port, or etcd.enabled") }}
{{- end }}
{{- end }}
{{- toJson $errors }}
{{- end }}
