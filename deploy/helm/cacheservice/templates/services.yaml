apiVersion: v1
kind: Service
metadata:
  name: {{ include "cacheservice.fullname" . }}-headless
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes find each other here before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "cacheservice.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: 7700
      targetPort: grpc
      {{- if not .Values.tls.enabled }}
      appProtocol: kubernetes.io/h2c
      {{- end }}
    {{- if .Values.metrics.serviceMonitor.enabled }}
    # Only on this Service, so that a load balancer never publishes it.
    - name: http
      port: 7710
      targetPort: http
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "cacheservice.fullname" . | quote }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- range $field, $value := omit .Values.service "annotations" "nodePort" }}
  {{- if $value }}
  {{- dict $field $value | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  ipFamilyPolicy: PreferDualStack
  selector:
    {{- include "cacheservice.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: 7700
      targetPort: grpc
      {{- if not .Values.tls.enabled }}
      appProtocol: kubernetes.io/h2c
      {{- end }}
      {{- with .Values.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
    {{- if ($.Values.redis).enabled }}
    - name: redis
      port: 6379
      targetPort: redis
    {{- end }}
