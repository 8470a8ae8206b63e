{{/* Parts of pods. The nodes and the pod of `helm test` share most of them. */}}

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
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with index $.Values $field }}
{{ $field }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "cacheservice.containerFields" -}}
image: "{{ .Values.image.repository }}:{{ include "cacheservice.imageTag" . }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  {{- include "cacheservice.securityContext" (list . .Values.securityContext) | nindent 2 }}
{{- end -}}

{{- define "cacheservice.tlsVariables" -}}
- name: CACHESERVICE_TLS_CA
  value: /tls/ca.crt
- name: CACHESERVICE_TLS_CERT
  value: /tls/tls.crt
- name: CACHESERVICE_TLS_KEY
  value: /tls/tls.key
- name: CACHESERVICE_TLS_SERVER_NAME
  value: {{ .Values.tls.serverName | quote }}
{{- end -}}

{{- define "cacheservice.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ .Values.tls.secretName | default (printf "%s-nodes" (include "cacheservice.fullname" .)) | quote }}
    defaultMode: 0440
{{- end -}}

{{/* By default the memory request equals the limit, so that a full cache fits into the reserved memory. */}}
{{- define "cacheservice.resources" -}}
{{- $chosen := .Values.resources | default dict | deepCopy -}}
{{- $needed := include "cacheservice.containerMib" . | int -}}
{{- $requested := dig "requests" "memory" "" $chosen | include "cacheservice.mib" | int -}}
{{- $limit := dig "limits" "memory" (printf "%dMi" (max $needed $requested)) $chosen -}}
{{- if lt (include "cacheservice.mib" $limit | int) $needed -}}
  {{- fail (printf "resources.limits.memory: maxMemory=%s needs at least %dMi, got %s. Lower maxMemory, or omit the limit" .Values.maxMemory $needed $limit) -}}
{{- end -}}
{{- merge $chosen (dict "requests" (dict "memory" $limit) "limits" (dict "memory" $limit)) | toYaml -}}
{{- end -}}
