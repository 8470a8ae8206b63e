{{/*
Short enough for the names and labels that Kubernetes makes of a StatefulSet's. The names of Services begin with a
letter and have no dots, unlike those of releases.
*/}}
{{- define "cacheservice.fullname" -}}
{{- $both := printf "%s-%s" .Release.Name .Chart.Name -}}
{{- if regexMatch "^[0-9]" .Release.Name -}}
{{- $both = printf "%s-%s" .Chart.Name .Release.Name -}}
{{- else if contains .Chart.Name .Release.Name -}}
{{- $both = .Release.Name -}}
{{- end -}}
{{- .Values.fullnameOverride | default ($both | replace "." "-" | trunc 52 | trimAll "-") -}}
{{- end -}}

{{/* Immutable on a live StatefulSet, so nothing here may depend on a version. */}}
{{- define "cacheservice.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Without the chart's own version: a new one should not replace pods whose image stays the same. */}}
{{- define "cacheservice.podLabels" -}}
{{ include "cacheservice.selector" . }}
app.kubernetes.io/version: {{ .Values.image.tag | default .Chart.AppVersion | regexFind "[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?" | quote }}
app.kubernetes.io/component: cache
app.kubernetes.io/part-of: {{ .Chart.Name }}
{{- end -}}

{{- define "cacheservice.labels" -}}
{{ include "cacheservice.podLabels" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* Converts a size such as 1GiB or 4Gi to MiB. */}}
{{- define "cacheservice.mib" -}}
{{- $number := regexFind "^[0-9]+" . | int -}}
{{- if contains "Ti" . }}{{ mul $number 1024 1024 }}{{ else if contains "Gi" . }}{{ mul $number 1024 }}{{ else }}{{ $number }}{{ end -}}
{{- end -}}

{{/*
The process's memory bound from docs/operations/memory.md (1.15 times max_memory, 64 MiB, and max_buffer_memory, which is an eighth of
max_memory or 64 MiB by default), and a tenth for kernel memory. In MiB, as a multiple of 64.
*/}}
{{- define "cacheservice.containerMib" -}}
{{- $mib := include "cacheservice.mib" .Values.maxMemory | int -}}
{{- $buffers := maxf (divf $mib 8) 64 -}}
{{- with get .Values.settings "max_buffer_memory" -}}
{{- $buffers = include "cacheservice.mib" . | int -}}
{{- end -}}
{{- $process := addf (mulf $mib 1.15) 64 $buffers -}}
{{- mul 64 (divf (mulf $process 1.1) 64 | ceil | int) -}}
{{- end -}}

{{/*
Full pods under load hand small entries over at 5 MiB a second (docs/operations/kubernetes.md); in tens of seconds, from half a
minute, which a busy machine may need even for few, to an hour.
*/}}
{{- define "cacheservice.handoffSeconds" -}}
{{- max 30 (min 3600 (mul 10 (divf (include "cacheservice.mib" .Values.maxMemory) 50 | ceil | int))) -}}
{{- end -}}

{{- define "cacheservice.drainSeconds" -}}
{{- $full := include "cacheservice.handoffSeconds" . | int -}}
{{- hasKey .Values.settings "drain_seconds" | ternary (get .Values.settings "drain_seconds") $full | ceil | int -}}
{{- end -}}

{{- define "cacheservice.tlsSecret" -}}
{{- .Values.tls.secretName | default (printf "%s-nodes" (include "cacheservice.fullname" .)) -}}
{{- end -}}

{{/* Variables that all pods share. Only these are checksummed, so that nothing else replaces pods. */}}
{{- define "cacheservice.environment" -}}
{{- $drain := include "cacheservice.drainSeconds" . | int -}}
{{- $derived := dict "max_memory" .Values.maxMemory "drain_seconds" $drain "warmup_timeout_seconds" (max 600 (mul 3 $drain)) -}}
{{- if .Values.persistence.enabled }}{{ $_ := set $derived "data_dir" "/data" }}{{ end -}}
{{- range $name, $value := merge dict .Values.settings $derived }}
CACHESERVICE_{{ upper $name }}: {{ (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
{{- end }}
{{- end -}}

{{/* The secret with the access file. The chart has one of its own if it knows the certificates, and callers show them. */}}
{{- define "cacheservice.accessSecret" -}}
{{- if .Values.tls.accessSecret -}}
{{ .Values.tls.accessSecret }}
{{- else if and (not .Values.tls.secretName) (ne (get (.Values.settings | default dict) "tls_client_auth") "none") -}}
{{ include "cacheservice.fullname" . }}-access
{{- end -}}
{{- end }}
