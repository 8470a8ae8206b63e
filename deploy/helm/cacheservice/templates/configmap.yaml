{{- if .Values.persistence.enabled }}
# The only setting outside the pods' template, so that scaling replaces none. It counts only when a cluster is founded.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "cacheservice.fullname" . }}-initial-pods
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
data:
  # At least three, because pods that were scaled away may have the only journaled entries on their volumes.
  CACHESERVICE_INITIAL_PODS: {{ until (max 3 .Values.replicas | int) | join "," | quote }}
{{- end }}
