{{- include "cacheservice.checkValues" . -}}
{{- include "cacheservice.checkVolumes" . -}}
{{- $replicas := include "cacheservice.replicas" . -}}
{{- if has $replicas (list "" "1" "2") }}{{ include "cacheservice.checkSmallInstall" . }}{{ end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "cacheservice.fullname" . | quote }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
  {{- if $replicas }}
  annotations:
    # Lets the next upgrade detect that this revision set `replicas`, and whether the value has changed.
    cacheservice/replicas: {{ kindIs "invalid" .Values.replicas | ternary "unchanged" .Values.replicas | quote }}
  {{- end }}
spec:
  serviceName: {{ include "cacheservice.fullname" . }}-headless
  {{- if $replicas }}
  replicas: {{ $replicas }}
  {{- end }}
  # No node waits for a lower ordinal to be ready; updates still go one by one.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: {{ int .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "cacheservice.selector" . | nindent 6 }}
  template:
    metadata:
      {{- $annotations := include "cacheservice.fullname" . | printf "%s-headless" | dict "headless-service" }}
      {{- include "cacheservice.podMetadata" (list . (include "cacheservice.podLabels" .) $annotations dict) | nindent 6 }}
    spec:
      {{- include "cacheservice.podFields" . | nindent 6 }}
      # preStop, handing over, and 25 seconds to finish requests.
      terminationGracePeriodSeconds: {{ add 30 (include "cacheservice.drainSeconds" .) }}
      {{- with .Values.topologySpreadConstraints }}
      {{- $ownPods := dict "matchLabels" (include "cacheservice.selector" $ | fromYaml) }}
      topologySpreadConstraints:
        {{- range . }}
        {{- set (deepCopy .) "labelSelector" (dig "labelSelector" $ownPods .) | list | toYaml | nindent 8 }}
        {{- end }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: cacheservice
          {{- include "cacheservice.containerFields" . | nindent 10 }}
          command: ["cacheservice", "serve"]
          {{- if and .Values.persistence.enabled (not .Values.settings.initial_pods) }}
          envFrom:
            - configMapRef:
                name: {{ include "cacheservice.fullname" . }}-initial-pods
          {{- end }}
          env:
            # Not in a ConfigMap: a pod that restarts during an upgrade must keep the settings of its revision.
            {{- include "cacheservice.environment" . | trim | nindent 12 }}
            - name: CACHESERVICE_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # $(NAME) expands only if NAME is defined earlier in the list.
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: HEADLESS_SERVICE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['headless-service']
            # Keeps out pods of another installation that reuse an address of this one.
            - name: CACHESERVICE_CLUSTER_ID
              value: {{ .Values.clusterId | default "$(POD_NAMESPACE).$(HEADLESS_SERVICE)" | quote }}
            - name: CACHESERVICE_SEEDS
              value: $(HEADLESS_SERVICE):7700
            # With an ordinal, a starting pod also looks for pod 0, which DNS omits while it is Pending.
            - name: CACHESERVICE_ORDINAL
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # IPv4, IPv6 or both. Brackets do no harm to an IPv4 address.
            - name: CACHESERVICE_LISTEN
              value: "[::]:7700"
            - name: CACHESERVICE_ADVERTISE
              value: "[$(POD_IP)]:7700"
            # The copies of an entry are never on one machine, and in different
            # zones where there are several. Pods have the label of their zone
            # since Kubernetes 1.35; before that it is empty.
            - name: CACHESERVICE_FAILURE_DOMAIN
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: CACHESERVICE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- if .Values.tls.enabled }}
            {{- include "cacheservice.tlsVariables" . | nindent 12 }}
            {{- if include "cacheservice.accessSecret" . }}
            - name: CACHESERVICE_ACCESS_FILE
              value: /access/access.toml
            {{- end }}
            # A separate port, because kubelet probes have no client certificate.
            - name: CACHESERVICE_HEALTH_LISTEN
              value: "[::]:7701"
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - name: CACHESERVICE_HTTP_LISTEN
              value: "[::]:7710"
            {{- end }}
            {{- if ($.Values.redis).enabled }}
            - name: CACHESERVICE_REDIS_LISTEN
              value: "[::]:6379"
            # For clients of Redis Cluster and Sentinel. Unlike a pod's address, this one lasts, and is in the certificate.
            - name: CACHESERVICE_REDIS_ADVERTISE
              value: {{ .Values.redis.advertise | default (printf "%s.%s.svc.%s:6379" (include "cacheservice.fullname" .) .Release.Namespace .Values.clusterDomain) | quote }}
            {{- end }}
            {{- if (($.Values.redis).passwordSecret).name }}
            - name: CACHESERVICE_REDIS_PASSWORD_FILE
              value: /redis/password
            # The chart requires its network policy, or redis.openGrpc. Older images ignore this variable.
            - name: CACHESERVICE_OPEN_GRPC
              value: "true"
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          # Keeps serving until Services have stopped routing calls to this pod.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          ports:
            - name: grpc
              containerPort: 7700
            {{- if .Values.tls.enabled }}
            - name: health
              containerPort: 7701
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - name: http
              containerPort: 7710
            {{- end }}
            {{- if ($.Values.redis).enabled }}
            - name: redis
              containerPort: 6379
            {{- end }}
          {{- range $field, $service := dict "startupProbe" "liveness" "livenessProbe" "liveness" "readinessProbe" "readiness" }}
          {{- $probe := index $.Values $field }}
          {{- if $probe.enabled }}
          {{- $call := dict "port" ($.Values.tls.enabled | ternary 7701 7700) "service" $service }}
          {{ $field }}:
            {{- set (omit $probe "enabled") "grpc" $call | toYaml | nindent 12 }}
          {{- end }}
          {{- end }}
          resources:
            {{- include "cacheservice.resources" . | nindent 12 }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- if (($.Values.redis).passwordSecret).name }}
            - name: redis-password
              mountPath: /redis
              readOnly: true
            {{- end }}
            {{- if .Values.persistence.enabled }}
            - name: data
              mountPath: /data
            {{- end }}
            {{- if .Values.tls.enabled }}
            {{- include "cacheservice.tlsMounts" . | nindent 12 }}
            {{- if include "cacheservice.accessSecret" . }}
            - name: access
              mountPath: /access
              readOnly: true
            {{- end }}
            {{- end }}
            {{- range $name, $peer := (.Values.regions).peers }}
            {{- if $peer.secretName }}
            - name: region-{{ $name }}
              mountPath: /regions/{{ $name }}
              readOnly: true
            {{- end }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        {{- with (($.Values.redis).passwordSecret).name }}
        - name: redis-password
          secret:
            secretName: {{ quote . }}
            items:
              - key: {{ $.Values.redis.passwordSecret.key | default "password" | quote }}
                path: password
            defaultMode: 0440
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- include "cacheservice.tlsVolumes" (list . "") | nindent 8 }}
        {{- if include "cacheservice.accessSecret" . }}
        - name: access
          secret:
            secretName: {{ include "cacheservice.accessSecret" . | quote }}
            defaultMode: 0440
        {{- end }}
        {{- end }}
        {{- range $name, $peer := (.Values.regions).peers }}
        {{- with $peer.secretName }}
        - name: region-{{ $name }}
          secret:
            secretName: {{ quote . }}
            defaultMode: 0440
        {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- with .Values.persistence }}
  {{- if .enabled }}
  persistentVolumeClaimRetentionPolicy:
    {{- toYaml $.Values.persistentVolumeClaimRetentionPolicy | nindent 4 }}
  volumeClaimTemplates:
    # With the fields that Kubernetes adds, which Argo CD would show as a difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        volumeMode: Filesystem
        accessModes: [ReadWriteOnce]
        {{- with include "cacheservice.storageClass" (list $ .storageClass) }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .size | quote }}
  {{- end }}
  {{- end }}
