{{- if .Values.pdb.create }}
{{- $budget := dict }}
{{- range $field, $value := omit .Values.pdb "create" }}{{ if toString $value }}{{ $_ := set $budget $field $value }}{{ end }}{{ end }}
{{- if gt (len $budget) 1 }}{{ fail "pdb: give either minAvailable or maxUnavailable" }}{{ end }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "cacheservice.fullname" . | quote }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  {{- $budget | default (dict "maxUnavailable" 1) | toYaml | nindent 2 }}
  selector:
    matchLabels:
      {{- include "cacheservice.selector" . | nindent 6 }}
{{- end }}
