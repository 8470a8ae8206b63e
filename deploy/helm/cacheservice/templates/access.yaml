{{- $secret := printf "%s-access" (include "cacheservice.fullname" .) }}
{{- /* Also if this revision does not mount it: pods of the one before cannot start without it. */}}
{{- if and .Values.tls.enabled (ne $secret (toString .Values.tls.accessSecret)) }}
# Access rules; see docs/operations/security.md. Nodes reload them without a restart.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "cacheservice.labels" . | nindent 4 }}
stringData:
  access.toml: |
    [nodes]
    certificates = [{{ .Values.tls.serverName | quote }}]
    {{- range $name, $_ := (.Values.regions).peers }}

    [regions.{{ $name }}]
    certificates = ["CN=cacheservice-region-{{ $name }}"]
    {{- end }}

    # All other callers with a certificate of the CA may use all keys, but are neither nodes nor operators.
    [applications."*"]
    read = [""]
    write = [""]
    invalidate = [""]
{{- end }}
