{{/*
Refuses the settings that a node would refuse, before any pod is replaced. The rules are those of
cacheservice/server/config.py, and tests/e2e/deploy/test_chart_settings.py compares the two.
*/}}
{{- define "cacheservice.checkSettings" -}}
{{- $given := include "cacheservice.settings" . | fromJson -}}
{{- $bounds := .Files.Get "bounds.json" | fromJson -}}
{{- $top := merge (deepCopy $given) (dict "consistency" "default" "journal" "none" "policy" "lru") -}}
{{- $_ := set $top "regions" ($given.regions_default | default "local") -}}
{{- include "cacheservice.checkBounds" (list "settings" $given $bounds) -}}
{{- include "cacheservice.checkScope" (list "settings" $top $top) -}}
{{- include "cacheservice.checkConnections" . -}}
{{- if and $top.data_dir (eq $top.consistency "strict") (eq $top.journal "second") -}}
  {{- fail "settings.journal=second contradicts consistency=strict, which journals every write" -}}
{{- end -}}

{{- $colocated := dict -}}
{{- if eq (toString $top.redis_placement) "colocated" -}}
  {{- range until 16 }}{{ $_ = set $colocated (printf "@db%d" .) true }}{{ end -}}
{{- end -}}
{{- range $name, $own := $given.namespaces -}}
  {{- if $own.colocate }}{{ $_ = set $colocated $name true }}{{ else if hasKey $own "colocate" }}{{ $_ = unset $colocated $name }}{{ end -}}
  {{- if or (gt (len $colocated) 32) (and $own.colocate (gt (len (splitList "" $name)) 253)) -}}
    {{- fail "settings.namespaces: at most 32 namespaces and Redis databases can be colocated, with names of at most 253 characters" -}}
  {{- end -}}
{{- end -}}

{{- $sum := 0.0 -}}
{{- $shares := list -}}
{{- range $name, $own := $given.namespaces -}}
  {{- $path := print "settings.namespaces." $name -}}
  {{- $all := omit $top "namespaces" -}}
  {{- range $setting, $value := $own }}{{ $_ = set $all $setting $value }}{{ end -}}
  {{- include "cacheservice.checkBounds" (list $path $own $bounds) -}}
  {{- include "cacheservice.checkScope" (list $path $own $all) -}}
  {{- if or (not $name) (contains ":" $name) -}}
    {{- fail (printf "%s: the names of namespaces must not be empty or contain ':'" $path) -}}
  {{- else if ne $name "@db0" -}}
    {{- include "cacheservice.checkNamespace" (list $path $own $all) -}}
  {{- else if omit $own "colocate" -}}
    {{- fail (printf "%s can have only colocate, and cannot be among redis.queueDatabases: the keys of database 0 have the settings of their own namespaces" $path) -}}
  {{- end -}}
  {{- $otherConsistency := ne $all.consistency $top.consistency -}}
  {{- $otherJournal := and (ne $all.consistency "strict") (ne (eq $all.journal "write") (eq $top.journal "write")) -}}
  {{- if and (hasKey $colocated "@db0") (not (hasPrefix "@db" $name)) (or $otherConsistency $otherJournal) -}}
    {{- fail (printf "%s is in the colocated database 0, and differs from the top level in consistency or journal=write. Set settings.namespaces.@db0.colocate=false" $path) -}}
  {{- end -}}
  {{- with float64 $own.share | default (ternary 0.1 0.0 $otherConsistency) -}}
    {{- $sum = addf $sum . -}}
    {{- $shares = append $shares (printf "%s %g" $name .) -}}
  {{- end -}}
{{- end -}}
{{- if gt $sum 0.95 -}}
  {{- fail (printf "settings.namespaces: the shares must be at most 0.95 together, got %s" (join ", " $shares)) -}}
{{- end -}}
{{- end -}}

{{/* For the top level and each namespace. Takes its path, its own settings, and all that apply to it. */}}
{{- define "cacheservice.checkScope" -}}
{{- $path := index . 0 }}{{ $own := index . 1 }}{{ $all := index . 2 -}}
{{- $isStrict := eq $all.consistency "strict" -}}
{{- $longest := float64 $all.max_ttl_seconds -}}
{{- if and $longest (gt (float64 $own.default_ttl_seconds) $longest) -}}
  {{- fail (printf "%s.default_ttl_seconds must be at most max_ttl_seconds, which is %s" $path (toJson $longest)) -}}
{{- else if and $isStrict (float64 $all.settle_seconds) -}}
  {{- fail (printf "%s.settle_seconds must be 0 with consistency=strict, which ends no entry early" $path) -}}
{{- else if and (ne $all.regions "local") (or $isStrict (eq $all.journal "write")) -}}
  {{- fail (printf "%s: regions=%s contradicts consistency=strict and journal=write. Keep these keys local" $path $all.regions) -}}
{{- else if and (ne $all.regions "local") (not $all.region) -}}
  {{- fail (printf "%s: regions=%s needs regions.name" $path $all.regions) -}}
{{- end -}}
{{- if and $all.data_dir (or $isStrict (ne $all.journal "none")) (hasKey $all "snapshot_seconds") -}}
  {{- $seconds := float64 $all.snapshot_seconds -}}
  {{- if or (not $seconds) (gt $seconds 600.0) -}}
    {{- fail (printf "%s has a journal, so settings.snapshot_seconds must be above 0 and at most 600" $path) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Takes the same, for namespaces only. */}}
{{- define "cacheservice.checkNamespace" -}}
{{- $path := index . 0 }}{{ $own := index . 1 }}{{ $all := index . 2 -}}
{{- $isStrict := eq $all.consistency "strict" -}}
{{- $share := float64 $own.share -}}
{{- if and $share (lt $share 0.01) -}}
  {{- fail (printf "%s.share must be 0 or at least 0.01, got %g" $path $share) -}}
{{- else if and $own.policy (not $share) -}}
  {{- fail (printf "%s: a namespace with a policy of its own needs a share" $path) -}}
{{- else if and $isStrict $own.policy (ne $all.policy "noeviction") -}}
  {{- fail (printf "%s.policy=%s contradicts consistency=strict, which never evicts" $path $own.policy) -}}
{{- else if and $isStrict $all.data_dir $own.journal (ne $all.journal "write") -}}
  {{- fail (printf "%s.journal=%s contradicts consistency=strict, which journals every write" $path $own.journal) -}}
{{- end -}}
{{- if or $isStrict (ne $all.journal "none") (eq $all.policy "noeviction") -}}
  {{- range list "default_ttl_seconds" "max_ttl_seconds" -}}
    {{- if and (float64 (get $all .)) (not (hasKey $own .)) -}}
      {{- fail (printf "%s is journaled, strict or noeviction, and settings.%s would expire entries that cannot be loaded again. Set %s.%s, to 0 for none" $path . $path .) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "cacheservice.checkConnections" -}}
{{- $given := .Values.settings -}}
{{- $auth := $given.tls_client_auth | default "" -}}
{{- $value := include "cacheservice.number" ($given.max_value_bytes | default "8MiB") -}}
{{- $message := include "cacheservice.number" ($given.max_message_bytes | default "32MiB") -}}
{{- $needsBuiltin := or $given.max_buffer_memory $given.max_connection_memory $given.max_connections (eq $auth "optional") -}}
{{- if gt (addf $value 65536) (float64 $message) -}}
  {{- fail (printf "settings.max_message_bytes (%s) must be at least max_value_bytes (%s) + 65536" $message $value) -}}
{{- else if and $auth (not .Values.tls.enabled) -}}
  {{- fail "settings.tls_client_auth needs tls.enabled=true" -}}
{{- else if and (eq $auth "none") .Values.tls.accessSecret -}}
  {{- fail "tls.accessSecret needs settings.tls_client_auth require or optional: other nodes are known by their certificates" -}}
{{- else if and (eq (toString $given.transport) "grpcio") $needsBuiltin -}}
  {{- fail "settings.transport=grpcio does not support max_buffer_memory, max_connection_memory, max_connections or tls_client_auth=optional" -}}
{{- end -}}
{{- end -}}

{{/* The schema cannot compare text, such as 1GiB, or 0.5 from --set. Takes a path, settings, and bounds.json. */}}
{{- define "cacheservice.checkBounds" -}}
{{- $path := index . 0 }}{{ $bounds := index . 2 -}}
{{- range $name, $value := index . 1 -}}
  {{- range $kind, $bound := index $bounds $name -}}
    {{- $text := include "cacheservice.number" $value | required (printf "%s.%s must be a size such as 64MiB, got %v" $path $name $value) -}}
    {{- $number := float64 $text -}}
    {{- if not (get (dict "at least" (ge $number $bound) "above" (gt $number $bound) "at most" (le $number $bound)) $kind) -}}
      {{- fail (printf "%s.%s must be %s %s, got %v" $path $name $kind (toJson $bound) $value) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Converts a number, or a size such as 1.5MiB or 2G, to a plain number. Empty for anything else. */}}
{{- define "cacheservice.number" -}}
{{- if not (kindIs "string" .) -}}
  {{- toJson . -}}
{{- else if regexMatch `^[0-9]*\.?[0-9]+ *([kmgtp]i?)?b?$` (lower .) -}}
  {{- $number := regexFind "^[0-9.]+" . | float64 -}}
  {{- $base := contains "i" (lower .) | ternary 1024 1000 -}}
  {{- range regexFind "[kmgtp]" (lower .) | get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) | int | until -}}
    {{- $number = mulf $number $base -}}
  {{- end -}}
  {{- toJson $number -}}
{{- end -}}
{{- end -}}
