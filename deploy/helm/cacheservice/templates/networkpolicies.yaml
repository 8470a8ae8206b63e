{{- if .Values.networkPolicy.enabled }}
# Allows traffic between nodes, and DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cacheservice.fullname" . }}-nodes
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
        - podSelector:
            matchLabels:
              {{- include "cacheservice.selector" . | nindent 14 }}
        {{- if (.Values.follow).enabled }}
        - podSelector:
            matchLabels:
              {{- include "cacheservice.followSelector" . | nindent 14 }}
        {{- end }}
        {{- if (.Values.backup).enabled }}
        - podSelector:
            matchLabels:
              {{- include "cacheservice.backupSelector" . | nindent 14 }}
        {{- end }}
        {{- if .Values.tests.enabled }}
        - podSelector:
            matchLabels:
              {{- include "cacheservice.testSelector" . | nindent 14 }}
        {{- end }}
      ports:
        - {port: 7700, protocol: TCP}
  egress:
    {{- include "cacheservice.egress" . | nindent 4 }}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
---
# Admits clients. Policies are additive, so replacing this one does not affect traffic between nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cacheservice.fullname" . }}-clients
  namespace: {{ quote $.Release.Namespace }}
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
        {{- if or (not (($.Values.redis).passwordSecret).name) ($.Values.redis).openGrpc }}
        - {port: 7700, protocol: TCP}
        {{- end }}
        {{- if ($.Values.redis).enabled }}
        - {port: 6379, protocol: TCP}
        {{- end }}
    {{- else }} []
    {{- end }}
{{- if .Values.tests.enabled }}
---
# Lets the pod of `helm test` call the nodes, also in a namespace that denies egress by default.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cacheservice.fullname" . }}-test
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "cacheservice.testSelector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    {{- include "cacheservice.egress" . | nindent 4 }}
{{- end }}
{{- if and .Values.metrics.enabled .Values.metrics.scrapers }}
---
# Admits scrapers to the metrics and the status page.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cacheservice.fullname" . }}-metrics
  namespace: {{ quote $.Release.Namespace }}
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
