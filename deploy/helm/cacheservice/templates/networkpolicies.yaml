{{- if .Values.networkPolicy.enabled }}
# What nodes need: each other, and DNS.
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
    # At any address: a DNS cache on the machine is no pod. OpenShift's pods listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
---
# Who else may call. Policies add up, so this one can be replaced without regard to the nodes.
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
# Who may read the metrics and the page.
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
