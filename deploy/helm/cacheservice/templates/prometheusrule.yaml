{{- $chosen := .Values.metrics.prometheusRule }}
{{- if $chosen.enabled }}
{{- $job := include "cacheservice.job" . }}
{{- /* The file's selectors match all clusters. Each release narrows them to its own. */}}
{{- $jobSelector := printf "job=%q" $job }}
{{- $setSelector := printf "namespace=%q, statefulset=%q" .Release.Namespace (include "cacheservice.fullname" .) }}
{{- $group := first (.Files.Get "monitoring/alerts.yaml" | fromYaml).groups }}
{{- if (.Values.follow).enabled }}
  {{- $file := .Files.Get "monitoring/follow-alerts.yaml" | replace `job="follow"` (printf "job=%q" (print $job "-follow")) }}
  {{- $_ := concat $group.rules (first (fromYaml $file).groups).rules | set $group "rules" }}
{{- end }}
{{- $rules := list }}
{{- $unknown := $chosen.disabled | default list }}
{{- range $rule := $group.rules }}
  {{- $_ := .expr | replace `job=~".*cacheservice.*"` $jobSelector | replace `statefulset=~".*cacheservice.*"` $setSelector | set $rule "expr" }}
  {{- if eq .alert "CacheserviceBackupOld" }}
    {{- $cronJob := printf "namespace=%q, cronjob=%q" $.Release.Namespace (include "cacheservice.backupName" $) }}
    {{- $_ = .expr | replace `cronjob=~".*cacheservice.*-backup"` $cronJob | replace "> 26 *" (printf "> %v *" $.Values.backup.maxAgeHours) | set $rule "expr" }}
  {{- end }}
  {{- with $chosen.runbookUrl }}
    {{- $_ = replace "docs/operations/runbook.md" . $rule.annotations.runbook_url | set $rule.annotations "runbook_url" }}
  {{- end }}
  {{- /* Alertmanager routes by these labels, and aggregations drop them. */}}
  {{- $_ = mergeOverwrite .labels (dict "job" $job "namespace" $.Release.Namespace) ($chosen.additionalRuleLabels | default dict) }}
  {{- if has .alert $unknown }}
    {{- $unknown = without $unknown .alert }}
  {{- else }}
    {{- $rules = append $rules $rule }}
  {{- end }}
{{- end }}
{{- with $unknown }}
  {{- fail (printf "metrics.prometheusRule.disabled: monitoring/alerts.yaml has no alert %s" (join ", " .)) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "cacheservice.monitoringMetadata" (list . $chosen "") | nindent 2 }}
spec:
  groups:
    - name: {{ $job | quote }}
      rules:
        {{- concat $rules ($chosen.rules | default list) | toYaml | nindent 8 }}
{{- end }}
