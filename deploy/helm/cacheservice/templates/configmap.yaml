apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "cacheservice.fullname" . | quote }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
data:
  {{- include "cacheservice.environment" . | trim | nindent 2 }}
  {{- if and .Values.persistence.enabled .Values.replicas (not (.Values.settings).initial_pods) }}
  # Not part of the pods' checksum, so that scaling replaces none. At least three, because pods that
  # were scaled away may have the only journaled entries on their volumes.
  CACHESERVICE_INITIAL_PODS: {{ until (max 3 .Values.replicas | int) | join "," | quote }}
  {{- end }}
