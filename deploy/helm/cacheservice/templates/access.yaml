{{- if and .Values.tls.enabled (not .Values.tls.accessSecret) (include "cacheservice.accessSecret" .) }}
# Access rules; see docs/operations/security.md. Nodes reload them without a restart.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "cacheservice.accessSecret" . }}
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
