{{/* Parts of pods. Nodes, followers, backups and the pod of `helm test` share most of them. */}}

{{/* A number from a values file is a float, which would be printed as 2.0241231e+07. */}}
{{- define "cacheservice.text" -}}
{{- kindIs "string" . | ternary . (toJson .) -}}
{{- end -}}

{{- define "cacheservice.imageTag" -}}
{{- $tag := .Values.image.tag -}}
{{- kindIs "invalid" $tag | ternary "" (include "cacheservice.text" $tag) | default .Chart.AppVersion -}}
{{- end -}}

{{/* Takes the root context and a security context. OpenShift refuses pods that choose their own user or groups. */}}
{{- define "cacheservice.securityContext" -}}
{{- $root := first . -}}
{{- $context := last . | default dict -}}
{{- $mode := dig "compatibility" "openshift" "adaptSecurityContext" "auto" ($root.Values.global | default dict) -}}
{{- if or (eq $mode "force") (and (eq $mode "auto") ($root.Capabilities.APIVersions.Has "security.openshift.io/v1")) -}}
  {{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{- define "cacheservice.podFields" -}}
serviceAccountName: {{ include "cacheservice.fullname" . | quote }}
automountServiceAccountToken: false
# Otherwise each Service of the namespace adds variables.
enableServiceLinks: false
securityContext:
  {{- include "cacheservice.securityContext" (list . .Values.podSecurityContext) | nindent 2 }}
{{- $secrets := .Values.imagePullSecrets | default list }}
{{- range (.Values.global).imagePullSecrets }}{{ $secrets = kindIs "string" . | ternary (dict "name" .) . | append $secrets }}{{ end }}
{{- with $secrets }}
imagePullSecrets:
  {{- uniq . | toYaml | nindent 2 }}
{{- end }}
{{- range $field := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with index $.Values $field }}
{{ $field }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The anti-affinity that keeps the nodes apart could leave no machine for the chart's other pods. */}}
{{- define "cacheservice.clientPodFields" -}}
{{- include "cacheservice.podFields" . }}
{{- with omit (.Values.affinity | default dict) "podAntiAffinity" }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Takes the root context, labels as YAML, the chart's annotations, and values with the pod's own podLabels and podAnnotations. */}}
{{- define "cacheservice.podMetadata" -}}
{{- $all := (first .).Values -}}
{{- $labels := slice . 0 2 | include "cacheservice.withCommonLabels" | fromYaml -}}
labels:
  {{- mergeOverwrite $labels ($all.podLabels | default dict) ((last .).podLabels | default dict) | toYaml | nindent 2 }}
{{- with mergeOverwrite dict ($all.podAnnotations | default dict) ((last .).podAnnotations | default dict) (index . 2) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Takes the root context, and the class that was chosen for one kind of volume. */}}
{{- define "cacheservice.storageClass" -}}
{{- $global := (first .).Values.global | default dict -}}
{{- coalesce (last .) $global.storageClass $global.defaultStorageClass | default "" -}}
{{- end -}}

{{- define "cacheservice.containerFields" -}}
{{- $repository := .Values.image.repository -}}
{{- with (.Values.global).imageRegistry -}}
  {{- /* As for Docker, the first part is a registry if it has a dot or a port, or is localhost. */ -}}
  {{- $repository = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $repository "") -}}
{{- end -}}
image: "{{ $repository }}{{ with .Values.image.digest }}@{{ . }}{{ else }}:{{ include "cacheservice.imageTag" . }}{{ end }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  {{- include "cacheservice.securityContext" (list . .Values.securityContext) | nindent 2 }}
{{- end -}}

{{- define "cacheservice.tlsVariables" -}}
- name: CACHESERVICE_TLS_CA
  value: {{ if include "cacheservice.caBundle" . }}/trust{{ else }}/tls{{ end }}/ca.crt
- name: CACHESERVICE_TLS_CERT
  value: /tls/tls.crt
- name: CACHESERVICE_TLS_KEY
  value: /tls/tls.key
- name: CACHESERVICE_TLS_SERVER_NAME
  value: {{ .Values.tls.serverName | quote }}
{{- end -}}

{{/* The source of the volume with the trusted CAs; empty without tls.caBundle. */}}
{{- define "cacheservice.caBundle" -}}
{{- with .Values.tls.caBundle -}}
{{- $items := dict "key" (.key | default "ca.crt") "path" "ca.crt" | list | toJson -}}
{{- if .secretName -}}
secret: {secretName: {{ quote .secretName }}, items: {{ $items }}}
{{- else if .configMapName -}}
configMap: {name: {{ quote .configMapName }}, items: {{ $items }}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* No subPath: such mounts do not receive renewed certificates. */}}
{{- define "cacheservice.tlsMounts" -}}
- {name: tls, mountPath: /tls, readOnly: true}
{{- if include "cacheservice.caBundle" . }}
- {name: trust, mountPath: /trust, readOnly: true}
{{- end }}
{{- end -}}

{{/* Takes the root context, and the secret with the certificate, or "" for that of the nodes. */}}
{{- define "cacheservice.tlsVolumes" -}}
{{- $root := first . -}}
- name: tls
  secret:
    secretName: {{ coalesce (last .) $root.Values.tls.secretName (printf "%s-nodes" (include "cacheservice.fullname" $root)) | quote }}
    defaultMode: 0440
{{- with include "cacheservice.caBundle" $root }}
- name: trust
  {{ . }}
{{- end }}
{{- end -}}

{{/* By default the memory request equals the limit, so that a full cache fits into the reserved memory. */}}
{{- define "cacheservice.resources" -}}
{{- $chosen := .Values.resources | default dict | deepCopy -}}
{{- $needed := .Values.memory | default "" | include "cacheservice.mib" | int -}}
{{- if .Values.maxMemory }}{{ $needed = include "cacheservice.containerMib" . | int }}{{ end -}}
{{- $requested := dig "requests" "memory" "" $chosen | include "cacheservice.mib" | int -}}
{{- $limit := dig "limits" "memory" (printf "%dMi" (max $needed $requested)) $chosen -}}
{{- if and .Values.maxMemory (lt (include "cacheservice.mib" $limit | int) $needed) -}}
  {{- fail (printf "resources.limits.memory: maxMemory=%s needs at least %dMi, got %s. Lower maxMemory, or omit the limit" .Values.maxMemory $needed $limit) -}}
{{- end -}}
{{- merge $chosen (dict "requests" (dict "memory" $limit) "limits" (dict "memory" $limit)) | toYaml -}}
{{- end -}}
