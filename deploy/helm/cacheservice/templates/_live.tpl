{{/*
Decisions that depend on the StatefulSet in the cluster. Helm applies objects one by one, so an upgrade that Kubernetes
is going to refuse has to fail here, before any of them has changed. `lookup` finds nothing under `helm template`.
*/}}

{{/*
The value of spec.replicas; empty if the manifest omits the field.

Helm 4 applies on the server, where `kubectl scale` and autoscalers take the field over. A rollback then conflicts if
its revision has another number, so by default no revision has one. But Kubernetes resets the field to 1 when a
manifest drops it. So once a revision has had it, which the annotation cacheservice/replicas records, later ones repeat
the current number.
*/}}
{{- define "cacheservice.replicas" -}}
{{- $name := include "cacheservice.fullname" . -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | default dict -}}
{{- $recorded := dig "metadata" "annotations" "cacheservice/replicas" "" $live -}}
{{- $chosen := kindIs "invalid" .Values.replicas | ternary "" (toString .Values.replicas) -}}
{{- if not $live -}}
  {{- include "cacheservice.orphans" . | default $chosen -}}
{{- else if and $chosen (ne $chosen $recorded) -}}
  {{- $current := toString $live.spec.replicas -}}
  {{- $appliesOnServer := false -}}
  {{- $hasOtherOwner := false -}}
  {{- range $live.metadata.managedFields -}}
    {{- if eq .manager "helm" -}}
      {{- $appliesOnServer = or $appliesOnServer (eq .operation "Apply") -}}
    {{- else if hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas" -}}
      {{- $hasOtherOwner = true -}}
    {{- end -}}
  {{- end -}}
  {{- $conflicts := and $appliesOnServer $hasOtherOwner (ne $chosen $current) -}}
  {{- /* The upgrade would work, but rolling it back would drop the field, and stop all pods but one. */ -}}
  {{- $rollbackResets := and (not $recorded) (gt (atoi $current) 1) -}}
  {{- if or $conflicts $rollbackResets -}}
    {{- fail (printf "replicas: statefulset/%s was scaled to %s pods outside Helm. Set replicas=null, and use: kubectl --namespace %s scale statefulset/%s --replicas %s" $name $current .Release.Namespace $name $chosen) -}}
  {{- end -}}
  {{- $chosen -}}
{{- else if $recorded -}}
  {{- $live.spec.replicas -}}
{{- end -}}
{{- end -}}

{{/*
The number of replicas that keeps all pods which `kubectl delete --cascade=orphan` has left behind; empty without any.
*/}}
{{- define "cacheservice.orphans" -}}
{{- $name := include "cacheservice.fullname" . -}}
{{- $count := 0 -}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
  {{- $isOrphan := not (or .metadata.ownerReferences .metadata.deletionTimestamp) -}}
  {{- if and $isOrphan (regexMatch (printf "^%s-[0-9]+$" $name) .metadata.name) -}}
    {{- $count = max $count (trimPrefix (printf "%s-" $name) .metadata.name | atoi | add1) -}}
    {{- $hasVolume := false -}}
    {{- range .spec.volumes }}{{ $hasVolume = or $hasVolume (eq .name "data") }}{{ end -}}
    {{- if and $.Values.persistence.enabled (not $hasVolume) -}}
      {{- fail (printf "persistence.enabled: the pod %s has no volume, and a StatefulSet that adopts it would not replace higher pods that stop. Upgrade with persistence.enabled=false first, then use deploy/k8s/add-volumes.sh" .metadata.name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if $count }}{{ $count }}{{ end -}}
{{- end -}}

{{/*
Fails if a new release with fewer than three pods would wait for three. Starting them by default would put
spec.replicas into the first revision, and a rollback would then undo `kubectl scale`.
*/}}
{{- define "cacheservice.checkSmallInstall" -}}
{{- $settings := .Values.settings -}}
{{- $waits := false -}}
{{- range append (values ($settings.namespaces | default dict)) $settings -}}
  {{- $waits = or $waits (eq (toString .journal) "write") (eq (toString .consistency) "strict") -}}
{{- end -}}
{{- /* Without a cluster, upgrades look like installations. With one, even an empty list has fields. */ -}}
{{- $isNew := and .Release.IsInstall (lookup "v1" "Pod" .Release.Namespace "") -}}
{{- if and $isNew $waits .Values.persistence.enabled (not $settings.initial_pods) -}}
  {{- fail "replicas: a new cluster with journal=write or strict namespaces becomes ready only with three pods. Add --set replicas=3. To scale with kubectl or an autoscaler instead, add --set 'settings.initial_pods={0,1,2}' and omit --wait. For a cluster that will only ever have one pod, add --set 'settings.initial_pods={0}'" -}}
{{- end -}}
{{- $initial := len ($settings.initial_pods | default list) -}}
{{- if and $isNew $waits .Values.persistence.enabled .Values.replicas (lt (int .Values.replicas) $initial) -}}
  {{- fail (printf "replicas: a new cluster becomes ready only with the %d pods of settings.initial_pods. Raise replicas, or name fewer pods there" $initial) -}}
{{- end -}}
{{- end -}}

{{/* Fails if the values change the volume claims of an existing StatefulSet, which are immutable. */}}
{{- define "cacheservice.checkVolumes" -}}
{{- $name := include "cacheservice.fullname" . -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
  {{- $chosen := $.Values.persistence -}}
  {{- range .spec.volumeClaimTemplates -}}
    {{- $size := .spec.resources.requests.storage -}}
    {{- $class := .spec.storageClassName | default "" -}}
    {{- $isSameSize := eq (include "cacheservice.mib" $size) (include "cacheservice.mib" $chosen.size) -}}
    {{- if not (and $chosen.enabled $isSameSize (eq $class (include "cacheservice.storageClass" (list $ $chosen.storageClass)))) -}}
      {{- fail (printf "persistence: Kubernetes cannot change the volumes of statefulset/%s. Keep enabled=true, size=%s and storageClass=%q" $name $size $class) -}}
    {{- end -}}
  {{- else -}}
    {{- if $chosen.enabled -}}
      {{- fail (printf "persistence.enabled: Kubernetes cannot add volumes to statefulset/%s. Run this command through: deploy/k8s/add-volumes.sh %s %s helm upgrade ..." $name $.Release.Namespace $name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
