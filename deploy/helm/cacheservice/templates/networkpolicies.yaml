{{- if .Values.networkPolicy.enabled }}
# Allows traffic between nodes, and DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cacheservice.fullname" . }}-nodes
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "cacheservice.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "cacheservice.selector" . | nindent 14 }}
      ports:
        - {port: 7700, protocol: TCP}
  egress:
    - to:
        - podSelector:
            matchLabels:
              {{- include "cacheservice.selector" . | nindent 14 }}
      ports:
        - {port: 7700, protocol: TCP}
    # Any destination, because a node-local DNS cache is not a pod. OpenShift's DNS pods listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
---
# Admits clients. Policies are additive, so replacing this one does not affect traffic between nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cacheservice.fullname" . }}-clients
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "cacheservice.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- /* Without a list in "from", a rule would allow everybody. */}}
    {{- with .Values.networkPolicy.clients }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: 7700, protocol: TCP}
    {{- else }} []
    {{- end }}
{{- if and .Values.metrics.enabled .Values.metrics.scrapers }}
---
# Admits scrapers to the metrics and the status page.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cacheservice.fullname" . }}-metrics
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "cacheservice.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        {{- toYaml .Values.metrics.scrapers | nindent 8 }}
      ports:
        - {port: 7710, protocol: TCP}
{{- end }}
{{- end }}
