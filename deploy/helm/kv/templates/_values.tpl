{{/*
Checks the values `settings` and `apply` against the generated files in schemas/.

Helm reads values as YAML 1.1, so an unquoted `off` or `no` arrives as false, and `007` as 7. The original spelling is
lost. A field that accepts the word `off` gets it back; a field that takes free text refuses Booleans. It accepts
numbers, such as `zone: 1`, and NOTES.txt points them out; only split keys, which often have leading zeros, refuse them,
unless the release exists already.
*/}}

{{/* A value as the node and kvctl read it. Only toJson prints a large number without an exponent. */}}
{{- define "kv.text" -}}
{{- if kindIs "slice" . }}
{{- range $index, $item := . }}{{ if $index }},{{ end }}{{ include "kv.text" $item }}{{ end }}
{{- else if kindIs "string" . }}{{ . }}
{{- else }}{{ toJson . }}
{{- end }}
{{- end }}

{{/* Adds `error` to `result.errors`. */}}
{{- define "kv.report" -}}
{{- $_ := set .result "errors" (append .result.errors .error) }}
{{- end }}

{{/* Prints why `value` does not fit `field`, an entry of a schema, or nothing if it fits. */}}
{{- define "kv.valueError" -}}
{{- $formats := dict
  "count" (dict "pattern" `^\+?[0-9][0-9_]*$` "name" "a whole number, 0 or more")
  "factor" (dict "pattern" `^\+?[0-9.]+(e[+-]?[0-9]+)?$` "name" "a number such as 0.5")
  "size" (dict "pattern" `^\+?\.?[0-9][0-9.]* *([kmgtpe]i?)?b?$` "name" "a size such as 64MiB")
  "duration" (dict "pattern" `^(0|[0-9].*[a-z])$` "name" "a duration with a unit, such as 30s")
  "flag" (dict "pattern" `^(true|false)$` "name" "true or false")
}}
{{- $words := .field.words | default list }}
{{- if has .field.type (list "text" "list") }}
{{- range $item := ternary .value (list .value) (and (eq .field.type "list") (kindIs "slice" .value)) }}
{{- /* An int64 comes from --set, which converts only plain digits. */}}
{{- if or (kindIs "bool" $item) (and (kindIs "float64" $item) $.refusesNumbers) }}
{{- printf "must be text, but Helm read %s, as it does for an unquoted %s: put the text in quotes, or use --set-string" (toJson $item) (ternary "no, off, yes or on" "007, 0x10 or 1.10" (kindIs "bool" $item)) }}
{{- break }}
{{- else if not (has (kindOf $item) (list "string" "int64" "float64")) }}
{{- printf "must be text, not %s" (toJson $item) }}
{{- break }}
{{- end }}
{{- end }}
{{- else if kindIs "invalid" .value }}
{{- print "has no value: give one, or remove it" }}
{{- else }}
{{- $word := include "kv.text" .value | trim | lower }}
{{- $format := get $formats .field.type | default dict }}
{{- if not (or (has $word $words) (and $format (regexMatch $format.pattern $word))) }}
{{- printf "must be %s, not %s" ($format.name | default (print "one of " (join ", " $words))) (toJson .value) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Checks the map `values` at `path` against the schema `fields`, and restores `off` in it. Errors go to `result`, and
`unknown` describes a key that the schema lacks.
*/}}
{{- define "kv.checkFields" -}}
{{- range $key, $value := .values }}
{{- $name := trim $key | replace "-" "_" }}
{{- $field := get $.fields $name }}
{{- $error := $.unknown }}
{{- if $field }}
{{- if and (eq $field.type "choice") (has "off" $field.words) (eq (toJson $value) "false") }}
{{- $_ := set $.values $key "off" }}
{{- end }}
{{- $error = include "kv.valueError" (dict "value" (index $.values $key) "field" $field "refusesNumbers" (and (eq $name "split_keys") $.result.isInstall)) }}
{{- range $item := ternary $value (list $value) (kindIs "slice" $value) }}
{{- if and (has $field.type (list "text" "list")) (kindIs "float64" $item) }}
{{- $_ := set $.result "numbers" (append $.result.numbers (printf "%s.%s (%s)" $.path $key (toJson $item))) }}
{{- end }}
{{- end }}
{{- end }}
{{- with $error }}
{{- include "kv.report" (dict "result" $.result "error" (printf "%s.%s %s" $.path $key .)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Like kv.checkFields, for one object of `apply`, which may be empty. */}}
{{- define "kv.checkObject" -}}
{{- if kindIs "map" .values }}
{{- $expected := keys .fields | sortAlpha | join ", " }}
{{- include "kv.checkFields" (set . "unknown" (print "is not a field: expected " $expected)) }}
{{- else if not (kindIs "invalid" .values) }}
{{- include "kv.report" (dict "result" .result "error" (printf "%s must be a map of fields, not %s" .path (toJson .values))) }}
{{- end }}
{{- end }}

{{/* JSON with the corrected `settings` and `apply`, the list `errors`, and `numbers`: text fields that hold a number. */}}
{{- define "kv.checkedValues" -}}
{{- $result := dict "settings" (deepCopy (.Values.settings | default dict)) "apply" (deepCopy (.Values.apply | default dict)) "errors" list "numbers" list "isInstall" .Release.IsInstall }}
{{- $settings := .Files.Get "schemas/settings.yaml" | fromYaml }}
{{- $sections := .Files.Get "schemas/apply.yaml" | fromYaml }}

{{- /* --config is not a setting, but takes a value as settings do. */}}
{{- $flags := merge (dict "config" (dict "type" "text")) $settings }}
{{- include "kv.checkFields" (dict "result" $result "path" "settings" "values" $result.settings "fields" $flags "unknown" "is not a node setting: docs/configuration.md lists them") }}

{{- $live := dict }}
{{- range $key, $field := $settings }}
{{- if $field.live }}
{{- /* kvctl takes no list for a setting. */}}
{{- $_ := set $live $key (merge (dict "type" (replace "list" "text" $field.type)) $field) }}
{{- end }}
{{- end }}
{{- $unknown := print "is not a setting that changes while nodes run: move it to `settings`, or use one of " (keys $live | sortAlpha | join ", ") }}
{{- include "kv.checkFields" (dict "result" $result "path" "apply.settings" "values" $result.apply.settings "fields" $live "unknown" $unknown) }}

{{- range $section, $fields := $sections }}
{{- range $name, $object := get $result.apply $section | default dict }}
{{- $path := printf "apply.%s.%s" $section $name }}
{{- if has $name (list "true" "false") }}
{{- include "kv.report" (dict "result" $result "error" (print $path " has a name that Helm read as a Boolean: put a name such as no, off, yes or on in quotes")) }}
{{- end }}
{{- include "kv.checkObject" (dict "result" $result "path" $path "values" $object "fields" $fields) }}
{{- end }}
{{- end }}
{{- include "kv.checkObject" (dict "result" $result "path" "backup.schedule" "values" (deepCopy (.Values.backup.schedule | default dict)) "fields" $sections.backup_schedules) }}

{{- /* JSON would round a large number from --set, so the flags become text here. */}}
{{- range $key, $value := $result.settings }}
{{- $_ := set $result.settings $key (include "kv.text" $value) }}
{{- end }}
{{- toJson $result }}
{{- end }}
