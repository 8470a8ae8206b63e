{{/*
Short enough for the names and labels that Kubernetes makes of a StatefulSet's. The names of Services begin with a
letter and have no dots, unlike those of releases. In a parent chart, .Chart.Name may be an alias such as sessionCache.
*/}}
{{- define "cacheservice.fullname" -}}
{{- $both := printf "%s-%s" .Release.Name .Chart.Name -}}
{{- if regexMatch "^[0-9]" .Release.Name -}}
{{- $both = printf "%s-%s" .Chart.Name .Release.Name -}}
{{- else if contains .Chart.Name .Release.Name -}}
{{- $both = .Release.Name -}}
{{- end -}}
{{- .Values.fullnameOverride | default ($both | lower | replace "." "-" | replace "_" "-" | trunc 52 | trimAll "-") -}}
{{- end -}}

{{/* Immutable on a live StatefulSet, so nothing here may depend on a version. */}}
{{- define "cacheservice.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Labels of the pod of `helm test`. With the nodes' labels, it would become a seed and receive calls. */}}
{{- define "cacheservice.testSelector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-test
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "cacheservice.followSelector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-follow
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "cacheservice.backupSelector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-backup
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* The name of a CronJob has at most 52 characters. */}}
{{- define "cacheservice.backupName" -}}
{{ include "cacheservice.fullname" . | trunc 45 | trimSuffix "-" }}-backup
{{- end -}}

{{/* Takes the root context, and labels as YAML. The schema keeps commonLabels from replacing those of selectors. */}}
{{- define "cacheservice.withCommonLabels" -}}
{{- mergeOverwrite (last . | fromYaml) ((first .).Values.commonLabels | default dict) | toYaml -}}
{{- end -}}

{{/* Without the chart's own version: a new one should not replace pods whose image stays the same. */}}
{{- define "cacheservice.podLabels" -}}
{{ include "cacheservice.selector" . }}
app.kubernetes.io/version: {{ include "cacheservice.imageTag" . | regexFind "[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?" | quote }}
app.kubernetes.io/component: cache
app.kubernetes.io/part-of: {{ .Chart.Name }}
{{- end -}}

{{- define "cacheservice.labels" -}}
{{- $chart := printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" -}}
{{- $origin := dict "app.kubernetes.io/managed-by" .Release.Service "helm.sh/chart" $chart -}}
{{- include "cacheservice.podLabels" . | fromYaml | merge $origin | toYaml | list . | include "cacheservice.withCommonLabels" -}}
{{- end -}}

{{/* Converts a size such as 1GiB or 1.5Gi to whole MiB. */}}
{{- define "cacheservice.mib" -}}
{{- $unit := get (dict "Gi" 1024 "Ti" 1048576) (regexFind "[GT]i" .) | default 1 -}}
{{- regexFind "^[0-9.]+" . | mulf $unit | int -}}
{{- end -}}

{{/* The memory of the program, of Lua and of the queues for other regions, in MiB. */}}
{{- define "cacheservice.programMib" -}}
{{- $mib := eq (get .Values.settings "redis_scripts" | toString) "true" | ternary 96 0 | add 64 -}}
{{- if (.Values.regions).peers -}}
{{- $queue := get .Values.settings "region_queue_bytes" | default "40MiB" | toString -}}
{{- if not (regexMatch "^[0-9]+[MG]iB?$" $queue) }}{{ fail "settings.region_queue_bytes must be in MiB or GiB, such as 40MiB" }}{{ end -}}
{{- $mib = include "cacheservice.mib" $queue | add $mib -}}
{{- end -}}
{{- $mib -}}
{{- end -}}

{{- define "cacheservice.limitMib" -}}
{{- (include "cacheservice.resources" . | fromYaml).limits.memory | include "cacheservice.mib" -}}
{{- end -}}

{{/* maxMemory, or an upper bound of the max_memory that the node derives: it also deducts a reserve for connections. In MiB. */}}
{{- define "cacheservice.entriesMib" -}}
{{- if .Values.maxMemory -}}
{{- include "cacheservice.mib" .Values.maxMemory -}}
{{- else -}}
{{- $limit := include "cacheservice.limitMib" . -}}
{{- $program := include "cacheservice.programMib" . -}}
{{- $rest := sub (div (mul $limit 10) 11) $program -}}
{{- $given := get .Values.settings "max_buffer_memory" -}}
{{- $buffers := $given | default "64Mi" | include "cacheservice.mib" -}}
{{- $mib := div (mul (sub $rest $buffers) 100) 115 -}}
{{- if lt $mib 1 -}}
  {{- fail (printf "memory must be at least %dMi with these settings, got %sMi" (add $program $buffers 2 | mulf 1.1 | ceil | int) $limit) -}}
{{- end -}}
{{- empty $given | ternary (min $mib (div (mul $rest 1000) 1275)) $mib -}}
{{- end -}}
{{- end -}}

{{/* An upper bound of a pod's entries, which may exceed a max_memory that the node derives. In MiB. */}}
{{- define "cacheservice.mostEntriesMib" -}}
{{- if .Values.maxMemory -}}
{{- include "cacheservice.entriesMib" . -}}
{{- else -}}
{{- sub (include "cacheservice.limitMib" .) (include "cacheservice.programMib" .) -}}
{{- end -}}
{{- end -}}

{{/*
For maxMemory: the process's memory bound from docs/operations/memory.md (1.15 times max_memory, 64 MiB, and max_buffer_memory, which is an eighth of
max_memory or 64 MiB by default; and more for connections, Lua and regions), and a tenth for kernel memory. In MiB, as a multiple of 64.
*/}}
{{- define "cacheservice.containerMib" -}}
{{- $mib := include "cacheservice.mib" .Values.maxMemory | int -}}
{{- $buffers := maxf (divf $mib 8) 64 -}}
{{- with get .Values.settings "max_buffer_memory" -}}
{{- $buffers = include "cacheservice.mib" . | int -}}
{{- end -}}
{{- $connections := get .Values.settings "max_connections" | default 5120 | mulf (ternary 2 1 .Values.redis.enabled) -}}
{{- $eachKib := ternary 60 20 .Values.tls.enabled | add (eq (get .Values.settings "transport" | toString) "grpcio" | ternary 60 0) -}}
{{- $process := addf (mulf $mib 1.15) (include "cacheservice.programMib" .) $buffers (divf (mulf $connections $eachKib) 1024) -}}
{{- mul 64 (divf (mulf $process 1.1) 64 | ceil | int) -}}
{{- end -}}

{{/*
Allows a full pod under load 2 MiB a second, a third of the rate at which an idle one hands small entries over.
In tens of seconds, from half a minute, which a busy machine may need, to an hour.
*/}}
{{- define "cacheservice.drainSeconds" -}}
{{- $full := max 30 (min 3600 (mul 10 (divf (include "cacheservice.mostEntriesMib" .) 20 | ceil | int))) -}}
{{- hasKey .Values.settings "drain_seconds" | ternary (get .Values.settings "drain_seconds") $full | ceil | int -}}
{{- end -}}

{{/* The settings that all pods share, as JSON. */}}
{{- define "cacheservice.settings" -}}
{{- $drain := include "cacheservice.drainSeconds" . | int -}}
{{- $derived := dict "max_memory" .Values.maxMemory "drain_seconds" $drain "warmup_timeout_seconds" (max 600 (mul 3 $drain)) -}}
{{- if not .Values.maxMemory }}{{ $_ := include "cacheservice.limitMib" . | printf "%sMi" | set $derived "memory_limit" }}{{ end -}}
{{- if .Values.persistence.enabled }}{{ $_ := set $derived "data_dir" "/data" }}{{ end -}}
{{- with (.Values.regions).name }}{{ $_ := set $derived "region" . }}{{ end -}}
{{- if (.Values.regions).peers }}{{ $_ := include "cacheservice.peerRegions" . | fromYaml | set $derived "regions" }}{{ end -}}
{{- with (.Values.redis).placement }}{{ $_ := set $derived "redis_placement" . }}{{ end -}}
{{- if (.Values.redis).enabled -}}
  {{- range .Values.redis.colocatedDatabases -}}
    {{- $_ := dict "namespaces" (dict (printf "@db%d" (int .)) (dict "colocate" true)) | mergeOverwrite $derived -}}
  {{- end -}}
  {{- range .Values.redis.queueDatabases -}}
    {{- $queue := dict "colocate" true "share" 0.2 "policy" "noeviction" "default_ttl_seconds" 0 "max_ttl_seconds" 0 -}}
    {{- $_ := dict "namespaces" (dict (printf "@db%d" (int .)) $queue) | mergeOverwrite $derived -}}
  {{- end -}}
{{- end -}}
{{- $settings := mergeOverwrite $derived (deepCopy .Values.settings) -}}
{{- with $settings.initial_pods }}{{ $_ := set $settings "initial_pods" (join "," .) }}{{ end -}}
{{- /* YAML reads an unquoted `off` as false. */ -}}
{{- range append (values ($settings.namespaces | default dict)) $settings -}}
  {{- if kindIs "bool" .compression }}{{ $_ := set . "compression" "off" }}{{ end -}}
{{- end -}}
{{- range $name, $value := $settings }}{{ if kindIs "invalid" $value }}{{ $_ := unset $settings $name }}{{ end }}{{ end -}}
{{- toJson $settings -}}
{{- end -}}

{{/* The same as variables, but for those that extraEnv replaces. Kubernetes reads $$ as $. */}}
{{- define "cacheservice.environment" -}}
{{- $replaced := list -}}
{{- range .Values.extraEnv }}{{ $replaced = append $replaced .name }}{{ end -}}
{{- range $setting, $value := include "cacheservice.settings" . | fromJson }}
{{- $name := print "CACHESERVICE_" (upper $setting) }}
{{- if not (has $name $replaced) }}
- name: {{ $name }}
  value: {{ include "cacheservice.text" $value | replace "$" "$$" | quote }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The issuer of all certificates but the CA's. */}}
{{- define "cacheservice.issuerRef" -}}
{{- .Values.tls.issuerRef | default (dict "name" (print (include "cacheservice.fullname" .) "-ca")) | toYaml -}}
{{- end -}}

{{/* The setting `regions`. */}}
{{- define "cacheservice.peerRegions" -}}
{{- range $name, $peer := .Values.regions.peers }}
{{ quote $name }}:
  address: {{ quote $peer.address }}
  {{- if $peer.secretName }}
  {{- $credentials := $peer.credentials | default (list "certificate") }}
  tls_ca: /regions/{{ $name }}/ca.crt
  tls_server_name: {{ $peer.serverName | default $.Values.tls.serverName | quote }}
  {{- if has "certificate" $credentials }}
  tls_cert: /regions/{{ $name }}/tls.crt
  tls_key: /regions/{{ $name }}/tls.key
  {{- end }}
  {{- if has "token" $credentials }}
  token_file: /regions/{{ $name }}/token
  {{- end }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* The secret with the access file. The chart's own needs callers that show certificates. */}}
{{- define "cacheservice.accessSecret" -}}
{{- if .Values.tls.accessSecret -}}
{{ .Values.tls.accessSecret }}
{{- else if ne (get (.Values.settings | default dict) "tls_client_auth") "none" -}}
{{ include "cacheservice.fullname" . }}-access
{{- end -}}
{{- end }}

{{/* The label `job` of this release's metrics. Alerts and the dashboard tell clusters apart by it. */}}
{{- define "cacheservice.job" -}}
{{- .Values.metrics.job | default (printf "%s/%s" .Release.Namespace (include "cacheservice.fullname" .)) -}}
{{- end -}}

{{/*
Takes the root context, the values of a monitoring object, and a suffix for its name. In another namespace, the name
includes the release's namespace, because releases of several namespaces may have the same name.
*/}}
{{- define "cacheservice.monitoringMetadata" -}}
{{- $root := index . 0 -}}
{{- $chosen := index . 1 -}}
{{- $name := print (include "cacheservice.fullname" $root) (index . 2) -}}
{{- with $chosen.namespace -}}
name: {{ printf "%s.%s" $name $root.Release.Namespace | quote }}
namespace: {{ quote . }}
{{- else -}}
name: {{ quote $name }}
namespace: {{ quote $root.Release.Namespace }}
{{- end }}
labels:
  {{- range $key, $value := merge dict ($chosen.additionalLabels | default dict) (include "cacheservice.labels" $root | fromYaml) }}
  {{ quote $key }}: {{ include "cacheservice.text" $value | quote }}
  {{- end }}
{{- with $chosen.annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Egress rules of a NetworkPolicy that allow calls to the nodes, and DNS. */}}
{{- define "cacheservice.egress" -}}
- to:
    - podSelector:
        matchLabels:
          {{- include "cacheservice.selector" . | nindent 10 }}
  ports:
    - {port: 7700, protocol: TCP}
# Any destination, because a node-local DNS cache is not a pod. OpenShift's DNS pods listen on 5353.
- ports:
    - {port: 53, protocol: UDP}
    - {port: 53, protocol: TCP}
    - {port: 5353, protocol: UDP}
    - {port: 5353, protocol: TCP}
{{- end -}}
