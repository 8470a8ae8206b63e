{{- if (.Values.regions).peers }}
{{- $name := include "cacheservice.fullname" . }}
# The address at which other regions call this one. Unlike the applications' Service, it never has the Redis port.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-regions
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
  {{- with .Values.regions.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- range $field, $value := omit .Values.regions.service "annotations" "nodePort" }}
  {{- if $value }}
  {{- dict $field $value | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "cacheservice.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: 7700
      targetPort: grpc
      {{- with .Values.regions.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
# Allows calls from and to the other regions.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-regions
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "cacheservice.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        {{- toYaml .Values.networkPolicy.regions | nindent 8 }}
      ports:
        - {port: 7700, protocol: TCP}
  egress:
    - to:
        {{- toYaml .Values.networkPolicy.regions | nindent 8 }}
      ports:
        {{- $ports := list }}
        {{- range .Values.regions.peers }}{{ $ports = regexFind "[0-9]+$" .address | append $ports }}{{ end }}
        {{- range uniq $ports }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
{{- end }}
{{- if and .Values.tls.enabled (not .Values.tls.secretName) }}
{{- range $peer, $_ := .Values.regions.peers }}
---
# The credentials with which that region calls this one. Copy the secret there.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-for-{{ $peer }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-for-{{ $peer }}
  commonName: cacheservice-region-{{ $peer }}
  usages:
    - client auth
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
  issuerRef:
    {{- include "cacheservice.issuerRef" $ | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
