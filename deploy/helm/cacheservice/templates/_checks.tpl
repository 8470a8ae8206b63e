{{/* Refuses mistakes that values.schema.json cannot express or explain. */}}
{{- define "cacheservice.checkValues" -}}
{{- if and (kindIs "float64" .Values.image.tag) (not (regexMatch "^[0-9]{1,15}$" (toJson .Values.image.tag))) -}}
  {{- fail (printf "image.tag: put the tag in quotes. YAML has read it as the number %v, which may have lost digits, as 1.10 does" .Values.image.tag) -}}
{{- end -}}
{{- if eq (toString .Values.enabled) "false" -}}
  {{- fail (printf "enabled=false has an effect only in a parent chart whose dependency has `condition: %s.enabled`" .Chart.Name) -}}
{{- end -}}
{{- include "cacheservice.checkPersistence" . -}}
{{- include "cacheservice.checkTls" .Values.tls -}}
{{- include "cacheservice.checkRegions" .Values -}}
{{- include "cacheservice.checkMetrics" .Values.metrics -}}
{{- include "cacheservice.checkPassword" .Values -}}
{{- if and (.Values.redis).enabled (not .Values.redis.placement) -}}
  {{- fail "redis.enabled needs redis.placement: choose \"colocated\" if the cluster only replaces a Redis, so that each database behaves like one Redis, with the memory and the core of one pod. Choose \"spread\" if it has gRPC callers or only caches, so that keys use all pods, but most transactions and scripts on unrelated keys are refused (docs/reference/redis-protocol.md)." -}}
{{- end -}}
{{- include "cacheservice.checkSettings" . -}}
{{- end -}}

{{- define "cacheservice.checkTls" -}}
{{- $bundles := list (.caBundle).secretName (.caBundle).configMapName | compact -}}
{{- if and (or .issuerRef .serverAltDNSNames $bundles) (not .enabled) -}}
  {{- fail "tls.issuerRef, tls.serverAltDNSNames and tls.caBundle need tls.enabled=true" -}}
{{- else if and (or .issuerRef .serverAltDNSNames) .secretName -}}
  {{- fail "tls.issuerRef and tls.serverAltDNSNames have no effect with tls.secretName: the chart then issues no certificates" -}}
{{- else if gt (len $bundles) 1 -}}
  {{- fail "tls.caBundle: give either secretName or configMapName" -}}
{{- end -}}
{{- end -}}

{{- define "cacheservice.checkPassword" -}}
{{- if ((.redis).passwordSecret).name -}}
  {{- $open := "the gRPC port gives full access without the password. If something else protects it, set redis.openGrpc=true" -}}
  {{- if not .redis.enabled -}}
    {{- fail "redis.passwordSecret needs redis.enabled=true: it protects no other port" -}}
  {{- else if .tls.enabled -}}
    {{- fail "redis.passwordSecret is for releases without TLS. With tls.enabled, the tokens of tls.accessSecret are the passwords" -}}
  {{- else if and (not .redis.openGrpc) (not .networkPolicy.enabled) -}}
    {{- fail (printf "redis.passwordSecret: with networkPolicy.enabled=false, %s" $open) -}}
  {{- else if and (not .redis.openGrpc) (ne .service.type "ClusterIP") -}}
    {{- fail (printf "redis.passwordSecret: on a Service of type %s, %s" .service.type $open) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "cacheservice.checkPersistence" -}}
{{- $volume := .Values.persistence -}}
{{- $scopes := dict "settings" .Values.settings -}}
{{- range $name, $own := .Values.settings.namespaces -}}
  {{- $_ := set $scopes (printf "settings.namespaces.%s" $name) $own -}}
{{- end -}}
{{- $journals := 0 -}}
{{- range $path, $own := $scopes -}}
  {{- $hasJournal := ne ($own.journal | default "none") "none" -}}
  {{- if and $hasJournal (not $volume.enabled) -}}
    {{- fail (printf "%s.journal=%s needs a volume: set persistence.enabled=true" $path $own.journal) -}}
  {{- end -}}
  {{- if or $hasJournal (eq ($own.consistency | default "") "strict") }}{{ $journals = 1 }}{{ end -}}
{{- end -}}
{{- if and $volume.enabled $volume.checkSize -}}
  {{- /* The newest snapshot and the next one must fit into snapshot_share. A journal grows up to max_memory. */ -}}
  {{- $mib := include "cacheservice.entriesMib" . | int -}}
  {{- $needed := divf 2 (.Values.settings.snapshot_share | default 0.8) | addf $journals | mulf $mib | ceil | int -}}
  {{- if lt (include "cacheservice.mib" $volume.size | int) $needed -}}
    {{- fail (printf "persistence.size: %dMi of entries need at least %dMi, got %s. If you have expanded the existing volumes, set persistence.checkSize=false" $mib $needed $volume.size) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "cacheservice.checkRegions" -}}
{{- range $name, $peer := (.regions).peers -}}
  {{- if or (not $.regions.name) (eq $name $.regions.name) -}}
    {{- fail "regions.name must be this region's name, which is not among regions.peers" -}}
  {{- else if and $.tls.enabled (not $peer.secretName) -}}
    {{- fail (printf "regions.peers.%s.secretName is required with tls.enabled" $name) -}}
  {{- else if and $.networkPolicy.enabled (not $.networkPolicy.regions) -}}
    {{- fail "networkPolicy.regions must list the networks of regions.peers" -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "cacheservice.checkMetrics" -}}
{{- $hasMonitor := or .podMonitor.enabled .serviceMonitor.enabled -}}
{{- if and .podMonitor.enabled .serviceMonitor.enabled -}}
  {{- fail "metrics: enable either podMonitor or serviceMonitor. With both, every pod would be counted twice" -}}
{{- else if and $hasMonitor (not .enabled) -}}
  {{- fail "metrics: a podMonitor or serviceMonitor needs metrics.enabled=true" -}}
{{- else if and .prometheusRule.enabled (not (or $hasMonitor .job)) -}}
  {{- fail "metrics.prometheusRule: enable podMonitor or serviceMonitor, or set metrics.job to the name of the job that scrapes the pods" -}}
{{- end -}}
{{- end -}}
