{{- /* Followers are a job of their own, or the alerts would count them as nodes. */}}
{{- $selectors := dict "" "cacheservice.selector" }}
{{- if (.Values.follow).enabled }}{{ $_ := set $selectors "-follow" "cacheservice.followSelector" }}{{ end }}
{{- range $suffix, $selector := $selectors }}
{{- range $kind, $endpoints := dict "PodMonitor" "podMetricsEndpoints" "ServiceMonitor" "endpoints" }}
{{- $monitor := index $.Values.metrics (untitle $kind) }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: {{ $kind }}
metadata:
  {{- include "cacheservice.monitoringMetadata" (list $ $monitor $suffix) | nindent 2 }}
spec:
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace | quote }}]
  selector:
    matchLabels:
      {{- include $selector $ | nindent 6 }}
  {{ $endpoints }}:
    - port: http
      path: /metrics
      {{- range $field := list "interval" "scrapeTimeout" "metricRelabelings" }}
      {{- with index $monitor $field }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: {{ print (include "cacheservice.job" $) $suffix | quote }}
        # Unlike its address, a pod's name is readable in alerts, and stays the same when the pod is replaced.
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_pod_name]
        {{- with $monitor.relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
{{- end }}
