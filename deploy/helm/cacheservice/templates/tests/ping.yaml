{{- if .Values.tests.enabled }}
{{- $name := include "cacheservice.fullname" . }}
# `helm test` calls the cluster through its Service, as an application does.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ quote $.Release.Namespace }}
  # The pod stays until the next test, because `helm test --logs` reads it afterwards.
  {{- $annotations := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- include "cacheservice.podMetadata" (list . (include "cacheservice.testSelector" .) $annotations .Values.tests) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "cacheservice.clientPodFields" . | nindent 2 }}
  containers:
    - name: ping
      {{- include "cacheservice.containerFields" . | nindent 6 }}
      command: ["cacheservice", "ping"]
      env:
        - name: CACHESERVICE_TARGET
          value: {{ $name }}:7700
        {{- if .Values.tls.enabled }}
        {{- include "cacheservice.tlsVariables" . | nindent 8 }}
        {{- end }}
      resources:
        requests: {cpu: 50m, memory: 192Mi}
        limits: {cpu: "1", memory: 192Mi}
      {{- if .Values.tls.enabled }}
      volumeMounts:
        {{- include "cacheservice.tlsMounts" . | nindent 8 }}
  # The nodes' certificate is the only one that every access file admits.
  volumes:
    {{- include "cacheservice.tlsVolumes" (list . "") | nindent 4 }}
      {{- end }}
{{- end }}
