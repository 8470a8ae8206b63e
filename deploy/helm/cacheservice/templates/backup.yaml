{{- if (.Values.backup).enabled }}
{{- $job := .Values.backup.cronjob }}
{{- $name := include "cacheservice.backupName" . }}
{{- $selector := include "cacheservice.backupSelector" . }}
{{- $labels := include "cacheservice.withCommonLabels" (list . $selector) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  schedule: {{ quote $job.schedule }}
  {{- with $job.timeZone }}
  timeZone: {{ quote . }}
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job that hangs would prevent all later ones.
      activeDeadlineSeconds: {{ int $job.activeDeadlineSeconds }}
      template:
        metadata:
          {{- include "cacheservice.podMetadata" (list . $selector dict $job) | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "cacheservice.clientPodFields" . | nindent 10 }}
          containers:
            - name: backup
              {{- include "cacheservice.containerFields" . | nindent 14 }}
              workingDir: /backup
              command:
                - sh
                - -ec
                - |
                  folder={{ include "cacheservice.fullname" . }}
                  # A job that was killed may have left a part of its file.
                  rm -rf "$folder/partial"
                  mkdir -p "$folder/partial"
                  cd "$folder"
                  file=$(date -u +%Y%m%dT%H%M%SZ).backup
                  cacheservice backup "partial/$file"
                  mv "partial/$file" .
                  sync .
                  ls -r [0-9]*Z.backup | tail -n +{{ add1 .Values.backup.keep }} | xargs rm -f
                  ls "$PWD"/*.backup
              env:
                - name: CACHESERVICE_TARGET
                  value: {{ include "cacheservice.fullname" . }}:7700
                {{- if .Values.tls.enabled }}
                {{- include "cacheservice.tlsVariables" . | nindent 16 }}
                {{- end }}
              resources:
                {{- toYaml $job.resources | nindent 16 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- if .Values.tls.enabled }}
                {{- include "cacheservice.tlsMounts" . | nindent 16 }}
                {{- end }}
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: {{ $job.storage.existingClaim | default $name | quote }}
            {{- if .Values.tls.enabled }}
            # The nodes' certificate is the only one that may read all keys under every access file.
            {{- include "cacheservice.tlsVolumes" (list . "") | nindent 12 }}
            {{- end }}
{{- if not $job.storage.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
  # Backups must outlive a release that is deleted by mistake.
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: [ReadWriteOnce]
  {{- with include "cacheservice.storageClass" (list . $job.storage.storageClass) }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ quote $job.storage.size }}
{{- end }}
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
  egress:
    {{- include "cacheservice.egress" . | nindent 4 }}
{{- end }}
{{- end }}
