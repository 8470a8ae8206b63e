{{- if and .Values.tls.enabled (not .Values.tls.secretName) }}
{{- $name := include "cacheservice.fullname" . }}
{{- if not .Values.tls.issuerRef }}
# A private CA for this installation. The access file assigns rights to the certificates that it signs.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-selfsigned
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  isCA: true
  commonName: cacheservice-ca
  secretName: {{ $name }}-ca
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Never
  issuerRef:
    name: {{ $name }}-selfsigned
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  ca:
    secretName: {{ $name }}-ca
---
{{- end }}
# One certificate for all nodes. They connect to each other by pod address, and verify its DNS name instead.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-nodes
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-nodes
  dnsNames:
    {{- /* Redis clients verify the host of their URL, which is a name of the Service. */}}
    {{- $service := printf "%s.%s" $name .Release.Namespace }}
    {{- $names := list .Values.tls.serverName $name $service (print $service ".svc") (print $service ".svc." .Values.clusterDomain) }}
    {{- range concat $names (.Values.tls.serverAltDNSNames | default list) | uniq }}
    - {{ quote . }}
    {{- end }}
  usages:
    - server auth
    - client auth
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
  issuerRef:
    {{- include "cacheservice.issuerRef" $ | nindent 4 }}
---
# A client certificate for your services. Create one per service to give them different rights.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-client
  commonName: cacheservice-client
  usages:
    - client auth
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
  issuerRef:
    {{- include "cacheservice.issuerRef" $ | nindent 4 }}
{{- end }}
