{{- if .Values.metrics.dashboard.enabled }}
{{- $job := include "cacheservice.job" . }}
{{- $release := printf "%s/%s" .Release.Namespace (include "cacheservice.fullname" .) }}
{{- /* Grafana needs a different uid (of at most 40 characters), title and file name from each release. */}}
{{- $uid := printf "cacheservice-%s" (sha256sum $release | trunc 16) }}
{{- $dashboard := .Files.Get "monitoring/dashboard.json" | mustFromJson }}
{{- $_ := mergeOverwrite $dashboard (dict "uid" $uid "title" (printf "cacheservice: %s" $release)) }}
{{- range $dashboard.templating.list }}
  {{- if eq .name "job" }}{{ $_ = set . "current" (dict "text" $job "value" $job) }}{{ end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "cacheservice.monitoringMetadata" (list . .Values.metrics.dashboard "-dashboard") | nindent 2 }}
data:
  {{ $uid }}.json: |
    {{- toPrettyJson $dashboard | nindent 4 }}
{{- end }}
