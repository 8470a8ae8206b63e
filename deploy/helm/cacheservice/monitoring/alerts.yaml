# Alerts for Prometheus, explained in docs/operations/runbook.md. Replace that path in `runbook_url` by the address of your copy.
# Each cluster needs a job of its own, with "cacheservice" in its name, that scrapes all nodes at least every 30 seconds.
# The Helm chart replaces the selectors of `job` and `statefulset` by those of a release, so keep their spelling.
groups:
  - name: cacheservice
    rules:
      # A pod that no longer exists is no target: its series vanish instead of becoming 0.
      - alert: CacheserviceNotServing
        expr: >
          (group by (job) (last_over_time(up{job=~".*cacheservice.*"}[1h]))
          unless on (job) cacheservice_node_serving{job=~".*cacheservice.*"} == 1)
          or absent_over_time(up{job=~".*cacheservice.*"}[1h])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node serves any key, or Prometheus finds no node
          description: All reads go to the database. `cacheservice status` says why, and what to do.
          runbook_url: docs/operations/runbook.md#nothing-is-served

      - alert: CacheserviceNodeDown
        expr: up{job=~".*cacheservice.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The other nodes serve its keys. While it is away, some entries have no second copy.
          runbook_url: docs/operations/runbook.md#a-node-is-down

      - alert: CacheserviceNodesDown
        expr: count by (job) (up{job=~".*cacheservice.*"} == 0) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes do not answer"
          description: Entries that were on these nodes alone are lost, and are loaded from the database again.
          runbook_url: docs/operations/runbook.md#a-node-is-down

      - alert: CacheserviceNodesGone
        expr: >
          count by (job) (up{job=~".*cacheservice.*"})
          < max_over_time((count by (job) (up{job=~".*cacheservice.*"} == 1))[1h:1m]) / 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "More than half of the nodes of the last hour are gone; {{ $value }} left"
          description: Unless you have scaled down, their pods cannot be created or scheduled. See `kubectl get pods`.
          runbook_url: docs/operations/runbook.md#a-node-is-down

      # Needs kube-state-metrics: only Kubernetes knows how many pods there should be.
      - alert: CacheservicePodsMissing
        expr: >
          max by (namespace, statefulset) (kube_statefulset_replicas{statefulset=~".*cacheservice.*"})
          - max by (namespace, statefulset) (kube_statefulset_status_replicas_ready) > 0
          unless on (namespace, statefulset) changes(kube_statefulset_status_replicas_ready[15m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.statefulset }} lacks {{ $value }} ready pods"
          description: The other pods hold their entries, as far as they have room. See `kubectl describe pods`.
          runbook_url: docs/operations/runbook.md#a-node-is-down

      - alert: CacheserviceTooFewMembers
        expr: cacheservice_cluster_members_missing{job=~".*cacheservice.*"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} serves nothing: its ring lacks {{ $value }} nodes for min_members"
          description: Nodes are down, or this one is cut off from them. Run `cacheservice status`.
          runbook_url: docs/operations/runbook.md#fewer-nodes-than-min_members

      - alert: CacheserviceRestartsOften
        expr: resets(process_uptime_seconds{job=~".*cacheservice.*"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in half an hour"
          description: It may never run long enough to write a snapshot. See the log of the previous process.
          runbook_url: docs/operations/runbook.md#a-node-restarts-often

      - alert: CacheserviceNotReady
        expr: cacheservice_node_ready{job=~".*cacheservice.*"} == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not been ready for 15 minutes"
          description: Rolling updates wait for it. `cacheservice status` and the node's log say what it is waiting for.
          runbook_url: docs/operations/runbook.md#a-node-does-not-become-ready

      - alert: CacheserviceClusterDisagrees
        expr: >
          max by (job) (cacheservice_cluster_members{job=~".*cacheservice.*", cacheservice_member_state="alive"})
          > min by (job) (cacheservice_cluster_members{job=~".*cacheservice.*", cacheservice_member_state="alive"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The nodes do not see the same members
          description: The network between them is interrupted. Run `cacheservice status`.
          runbook_url: docs/operations/runbook.md#the-network-is-partitioned

      - alert: CacheserviceNodeExcluded
        expr: cacheservice_node_serving{job=~".*cacheservice.*"} == 0 and cacheservice_node_ready == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but serves no keys"
          description: It is slow, its disk fails, or it is cut off from other nodes. Run `cacheservice status`.
          runbook_url: docs/operations/runbook.md#a-node-is-excluded

      - alert: CacheserviceNoMajority
        expr: cacheservice_cluster_minority{job=~".*cacheservice.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} serves without a majority of the cluster"
          description: Half of the nodes or more are away, so values may be outdated. Bring them back, or replace them.
          runbook_url: docs/operations/runbook.md#a-minority-serves

      # A starting node refuses all keys, but gets no clients.
      - alert: CacheserviceKeysUnavailable
        expr: >
          max by (job, cacheservice_guarantee) (cacheservice_keys_unavailable{job=~".*cacheservice.*"}
          unless on (job, instance) cacheservice_node_ready == 0) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Some {{ $labels.cacheservice_guarantee }} keys are refused"
          description: Most often they wait for missing nodes. `cacheservice status` says why, and what to do.
          runbook_url: docs/operations/runbook.md#keys-wait-for-missing-nodes

      - alert: CacheserviceNoevictionEntriesLost
        expr: >
          max by (job) (cacheservice_cluster_noeviction_lost{job=~".*cacheservice.*"}) == 1
        labels: {severity: critical}
        annotations:
          summary: Entries that never evict were lost with their nodes
          description: They may be jobs or sessions. `cacheservice status` names their namespaces.
          runbook_url: docs/operations/runbook.md#noeviction-entries-were-lost

      - alert: CacheserviceTermsChangeOften
        expr: max by (job) (increase(cacheservice_cluster_terms_total{job=~".*cacheservice.*"}[5m])) > 15
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The configuration has kept changing for half an hour"
          description: Unless an update is rolling out, a node stalls or loses packets, and is excluded repeatedly.
          runbook_url: docs/operations/runbook.md#the-nodes-keep-changing-terms

      - alert: CacheserviceNamespaceNearlyFull
        expr: >
          cacheservice_store_size_bytes{job=~".*cacheservice.*"}
          / cacheservice_store_write_limit_bytes{job=~".*cacheservice.*"} > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cacheservice_store_part }} is {{ $value | humanizePercentage }} full on {{ $labels.instance }}"
          description: It never evicts, and will refuse writes. Delete entries, or give the namespace more memory.
          runbook_url: docs/operations/runbook.md#a-namespace-is-full

      - alert: CacheserviceNamespaceFull
        expr: rate(cacheservice_store_refusals_total{job=~".*cacheservice.*"}[5m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes to {{ $labels.cacheservice_store_part }}"
          description: It never evicts. Delete entries, or give the namespace more memory.
          runbook_url: docs/operations/runbook.md#a-namespace-is-full

      - alert: CacheserviceRefusesRequests
        expr: rate(cacheservice_request_refused_total{job=~".*cacheservice.*"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} requests a second"
          description: More than max_in_flight are in progress. The node is overloaded, or waits for others.
          runbook_url: docs/operations/runbook.md#a-node-is-overloaded

      - alert: CacheserviceEventLoopLate
        expr: >
          histogram_quantile(0.99,
          sum by (job, instance, le) (rate(cacheservice_event_loop_delay_seconds_bucket{job=~".*cacheservice.*"}[5m])))
          > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers late"
          description: The process does not get enough CPU time. Remove CPU limits, or add nodes.
          runbook_url: docs/operations/runbook.md#a-node-is-overloaded

      - alert: CacheserviceReplicationFails
        expr: rate(cacheservice_replication_failures_total{job=~".*cacheservice.*"}[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Replicas of {{ $labels.instance }} miss {{ $value | humanize }} writes a second"
          description: They get them later, but until then these entries have one copy.
          runbook_url: docs/operations/runbook.md#a-node-is-excluded

      - alert: CacheserviceLoadsFail
        expr: rate(cacheservice_load_failed_total{job=~".*cacheservice.*"}[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} loads a second fail"
          description: The database behind the cache fails or is slow. Callers get stale values where that is allowed.
          runbook_url: docs/operations/runbook.md#loads-fail

      - alert: CacheserviceOriginAtLimit
        expr: max by (job) (cacheservice_load_at_limit{job=~".*cacheservice.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Loads keep queueing at max_concurrent_loads
          description: Reads that miss wait or fail. The database is slow, or the limit is too low. `cacheservice status` names the origins.
          runbook_url: docs/operations/runbook.md#an-origin-is-at-its-limit

      # `increase` misses what a series begins with, and what a restarted process counted before its first scrape.
      - alert: CacheserviceStaleHits
        expr: >
          group by (job, cacheservice_namespace) (
          increase(cacheservice_verified_hits_total{job=~".*cacheservice.*", cacheservice_verdict="stale"}[15m]) > 0
          or (cacheservice_verified_hits_total{job=~".*cacheservice.*", cacheservice_verdict="stale"} > 0
          unless last_over_time(cacheservice_verified_hits_total{job=~".*cacheservice.*", cacheservice_verdict="stale"}[1h] offset 15m))
          or (cacheservice_verified_hits_total{job=~".*cacheservice.*", cacheservice_verdict="stale"} > 0
          and on (job, instance) process_uptime_seconds{job=~".*cacheservice.*"} < 900))
        labels: {severity: warning}
        annotations:
          summary: 'Stale entries were served in the namespace {{ or $labels.cacheservice_namespace "(none)" }}'
          description: They differed from the database, and nothing invalidated them in time. The nodes' logs have their keys.
          runbook_url: docs/operations/runbook.md#hits-are-stale

      - alert: CacheserviceJournalFails
        expr: cacheservice_journal_failing{job=~".*cacheservice.*"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its journal"
          description: Its disk is full or fails, so it refuses writes that have to be there. Its log says why.
          runbook_url: docs/operations/runbook.md#a-disk-fails-or-is-full

      # `increase` misses what a process counted before its first scrape; the second condition has that.
      - alert: CacheserviceJournalLosesChanges
        expr: >
          increase(cacheservice_journal_lost_total{job=~".*cacheservice.*"}[15m]) > 0
          or (cacheservice_journal_lost_total{job=~".*cacheservice.*"} > 0
          and process_uptime_seconds{job=~".*cacheservice.*"} < 900)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not put changes into its journal"
          description: Until its next snapshot they are in memory only. Its disk fails at times, or is too small.
          runbook_url: docs/operations/runbook.md#a-disk-fails-or-is-full

      - alert: CacheserviceSnapshotsFail
        expr: >
          increase(cacheservice_snapshot_failed_total{job=~".*cacheservice.*"}[15m]) > 0
          or (cacheservice_snapshot_failed_total{job=~".*cacheservice.*"} > 0
          and cacheservice_snapshot_written_total{job=~".*cacheservice.*"} == 0)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not write a snapshot"
          description: Its disk is full or fails. The previous snapshot stays. Its log says why.
          runbook_url: docs/operations/runbook.md#snapshots-fail-or-are-old

      # The age of the latest snapshot, or of the process if there is none. The ranges bridge the gaps of restarts,
      # which would otherwise reset `for`.
      - alert: CacheserviceSnapshotOld
        expr: >
          (time() - (max_over_time(cacheservice_snapshot_time_seconds{job=~".*cacheservice.*"}[5m]) > 0)
          or process_uptime_seconds{job=~".*cacheservice.*"})
          > 2 * (last_over_time(cacheservice_snapshot_interval_seconds{job=~".*cacheservice.*"}[5m]) > 0) + 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has written no snapshot for {{ $value | humanizeDuration }}"
          description: After the loss of all nodes, its entries would be that old, or missing.
          runbook_url: docs/operations/runbook.md#snapshots-fail-or-are-old

      - alert: CacheserviceSnapshotsKept
        expr: cacheservice_snapshot_kept{job=~".*cacheservice.*"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps snapshots that it will never delete"
          description: They take the room of its next ones. Delete the files that `cacheservice status` names, unless you need their entries.
          runbook_url: docs/operations/runbook.md#a-node-warns-about-its-files

      # Needs kube-state-metrics. A CronJob that has never succeeded counts from its creation.
      - alert: CacheserviceBackupOld
        expr: >
          time() - (max by (namespace, cronjob) (kube_cronjob_status_last_successful_time{cronjob=~".*cacheservice.*-backup"})
          or max by (namespace, cronjob) (kube_cronjob_created{cronjob=~".*cacheservice.*-backup"})) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.cronjob }} has written no backup for {{ $value | humanizeDuration }}"
          description: After the loss of the volumes, or a flush by mistake, newer entries could not be restored.
          runbook_url: docs/operations/runbook.md#the-backup-is-old

      - alert: CacheserviceRegionFails
        expr: max by (job, cacheservice_region_peer) (cacheservice_region_state{job=~".*cacheservice.*", cacheservice_region_state="failing"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Calls to region {{ $labels.cacheservice_region_peer }} fail"
          description: That region may serve values that were replaced here. `cacheservice stats` shows the error.
          runbook_url: docs/operations/runbook.md#a-region-fails-or-lags

      - alert: CacheserviceRegionLags
        expr: max by (job, cacheservice_region_peer) (cacheservice_region_lag_seconds{job=~".*cacheservice.*"}) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Region {{ $labels.cacheservice_region_peer }} is more than 10 seconds behind"
          description: The link or that region is too slow for the rate of writes.
          runbook_url: docs/operations/runbook.md#a-region-fails-or-lags

      - alert: CacheserviceRegionResyncs
        expr: max by (job, cacheservice_region_peer) (cacheservice_region_state{job=~".*cacheservice.*", cacheservice_region_state="resyncing"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Resynchronization with region {{ $labels.cacheservice_region_peer }} does not end"
          description: The queue may overflow again and again. Raise region_queue_bytes.
          runbook_url: docs/operations/runbook.md#a-region-fails-or-lags

      - alert: CacheserviceRegionSettingsDiffer
        expr: max by (job, cacheservice_region_peer) (increase(cacheservice_region_mismatched_total{job=~".*cacheservice.*"}[10m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A namespace has another mode in region {{ $labels.cacheservice_region_peer }}"
          description: Give each namespace the same setting `regions` everywhere.
          runbook_url: docs/operations/runbook.md#a-region-fails-or-lags

      - alert: CacheserviceReloadFails
        expr: cacheservice_reload_failing{job=~".*cacheservice.*"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot load its changed {{ $labels.cacheservice_file }} files"
          description: It uses the previous ones, so revoked callers still get in. It may not start again. Its log says why.
          runbook_url: docs/operations/runbook.md#certificates-expire-or-cannot-be-loaded

      - alert: CacheserviceCertificateExpiresSoon
        expr: cacheservice_certificate_expiry_time_seconds{job=~".*cacheservice.*"} - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cacheservice_file }} of {{ $labels.instance }} expires within 14 days"
          description: Renew it. Nodes load new files without a restart.
          runbook_url: docs/operations/runbook.md#certificates-expire-or-cannot-be-loaded

      - alert: CacheserviceCertificateExpires
        expr: cacheservice_certificate_expiry_time_seconds{job=~".*cacheservice.*"} - time() < 86400
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cacheservice_file }} of {{ $labels.instance }} expires within a day, or has expired"
          description: From then on new connections fail, also between nodes.
          runbook_url: docs/operations/runbook.md#certificates-expire-or-cannot-be-loaded

      # One expired certificate is enough. The other reasons must last, because a port scan causes them too.
      - alert: CacheserviceHandshakesRefused
        expr: >
          group by (job, cacheservice_reason) (
          increase(cacheservice_tls_handshakes_refused_total{job=~".*cacheservice.*"}[3m]) > 0
          or increase(cacheservice_tls_handshakes_refused_total{job=~".*cacheservice.*", cacheservice_reason="expired_certificate"}[15m]) > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "TLS handshakes are refused: {{ $labels.cacheservice_reason }}"
          description: Some callers cannot connect. The nodes' logs have their addresses.
          runbook_url: docs/operations/runbook.md#tls-handshakes-are-refused

      - alert: CacheserviceRedisCommandsRefused
        # A series begins with its first refusal, which increase() does not see.
        expr: >
          group by (job, cacheservice_operation, cacheservice_reason) (
          increase(cacheservice_redis_refused_total{job=~".*cacheservice.*"}[15m]) > 0
          or (cacheservice_redis_refused_total{job=~".*cacheservice.*"}
          unless last_over_time(cacheservice_redis_refused_total{job=~".*cacheservice.*"}[1h] offset 15m)))
        labels: {severity: warning}
        annotations:
          summary: "The Redis command {{ $labels.cacheservice_operation }} is refused: {{ $labels.cacheservice_reason }}"
          description: Redis would accept it, and the program may ignore the error. `cacheservice stats` says what to do.
          runbook_url: docs/operations/runbook.md#redis-commands-are-refused

      - alert: CacheserviceLogsErrors
        expr: >
          increase(cacheservice_log_messages_total{job=~".*cacheservice.*", cacheservice_log_level="error"}[15m]) > 0
          or (cacheservice_log_messages_total{job=~".*cacheservice.*", cacheservice_log_level="error"} > 0
          and ignoring (cacheservice_log_level) process_uptime_seconds{job=~".*cacheservice.*"} < 900)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has logged errors"
          description: For instance a damaged file at its start, or a background task that has failed. Read its log.
          runbook_url: docs/operations/runbook.md#the-log-has-errors

      - alert: CacheserviceClockWrong
        expr: increase(cacheservice_clock_jumps_total{job=~".*cacheservice.*"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} got versions from the future"
          description: The clock of some node or client is more than a minute wrong.
          runbook_url: docs/operations/runbook.md#a-clock-is-wrong

      - alert: CacheserviceSinglePointOfFailure
        expr: max by (job) (cacheservice_cluster_critical_domains{job=~".*cacheservice.*"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The loss of one machine would stop keys
          description: Most often it has half of the nodes or more, as after a drain. `cacheservice status` says what to do.
          runbook_url: docs/operations/runbook.md#the-loss-of-one-machine-would-stop-keys

      - alert: CacheserviceReplicasMissing
        expr: max by (job) (cacheservice_replicas_missing{job=~".*cacheservice.*"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Each entry has {{ $value }} copies fewer than replication_factor"
          description: Nodes are down or share a failure domain. `cacheservice status` says which.
          runbook_url: docs/operations/runbook.md#entries-have-too-few-copies
