{{- if (.Values.follow).enabled }}
{{- $follow := .Values.follow }}
{{- $name := printf "%s-follow" (include "cacheservice.fullname" .) }}
{{- $selector := include "cacheservice.followSelector" . }}
{{- $labels := include "cacheservice.withCommonLabels" (list . $selector) }}
# Invalidates entries from a database's log; see docs/guides/follow.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  replicas: {{ $follow.replicas }}
  # A new follower needs a running one to confirm that nothing was missed.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      # The mapping is not in a ConfigMap: a pod that restarts during an upgrade must keep that of its revision.
      {{- $annotations := required "follow.mapping is required" $follow.mapping | dict "cacheservice/mapping" }}
      {{- include "cacheservice.podMetadata" (list . $selector $annotations $follow) | nindent 6 }}
    spec:
      {{- include "cacheservice.clientPodFields" . | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- $selector | nindent 14 }}
      containers:
        - name: follow
          {{- include "cacheservice.containerFields" . | nindent 10 }}
          args: {{ concat (list "follow" "--mapping=/follow/follow.toml" "--http-listen=[::]:7710") $follow.extraArgs | toJson }}
          env:
            - name: DATABASE_URL
              valueFrom:
                secretKeyRef:
                  name: {{ required "follow.urlSecret.name is required" $follow.urlSecret.name | quote }}
                  key: {{ quote $follow.urlSecret.key }}
            - name: CACHESERVICE_TARGET
              value: {{ include "cacheservice.fullname" . }}:7700
            {{- if .Values.tls.enabled }}
            {{- include "cacheservice.tlsVariables" . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7710}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml $follow.resources | nindent 12 }}
          volumeMounts:
            - {name: mapping, mountPath: /follow, readOnly: true}
            {{- if $follow.filesSecret }}
            - {name: database, mountPath: /database, readOnly: true}
            {{- end }}
            {{- if .Values.tls.enabled }}
            {{- include "cacheservice.tlsMounts" . | nindent 12 }}
            {{- end }}
      volumes:
        - name: mapping
          downwardAPI:
            items:
              - path: follow.toml
                fieldRef:
                  fieldPath: metadata.annotations['cacheservice/mapping']
        {{- with $follow.filesSecret }}
        - name: database
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- $issued := empty .Values.tls.secretName | ternary (printf "%s-client" (include "cacheservice.fullname" .)) "" }}
        {{- $secret := $follow.tlsSecret | default $issued | required "follow.tlsSecret is required with tls.secretName" }}
        {{- include "cacheservice.tlsVolumes" (list . $secret) | nindent 8 }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- $selector | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- if and .Values.metrics.enabled .Values.metrics.scrapers }}
  ingress:
    - from:
        {{- toYaml .Values.metrics.scrapers | nindent 8 }}
      ports:
        - {port: 7710, protocol: TCP}
  {{- end }}
  egress:
    {{- include "cacheservice.egress" . | nindent 4 }}
    {{- with $follow.egress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .Values.metrics.serviceMonitor.enabled }}
---
# Only for the ServiceMonitor.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: http, port: 7710, targetPort: http}
{{- end }}
{{- end }}
