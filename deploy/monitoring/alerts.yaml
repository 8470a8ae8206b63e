# Alerts for Prometheus, explained in docs/monitoring.md. They expect that all nodes of a cluster, and nothing
# else, have the job "cacheservice", and that it scrapes them at least every 30 seconds.
groups:
  - name: cacheservice
    rules:
      - alert: CacheserviceNodeDown
        expr: up{job="cacheservice"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The other nodes serve its keys. While it is away, some entries have no second copy.

      - alert: CacheserviceNodesDown
        expr: count by (job) (up{job="cacheservice"} == 0) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes do not answer"
          description: Entries that were on these nodes alone are lost, and are loaded from the database again.

      - alert: CacheserviceNotReady
        expr: cacheservice_node_ready{job="cacheservice"} == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not been ready for 15 minutes"
          description: Rolling updates wait for it. The node's log says what it is waiting for.

      - alert: CacheserviceClusterDisagrees
        expr: >
          max by (job) (cacheservice_cluster_members{job="cacheservice", cacheservice_member_state="alive"})
          > min by (job) (cacheservice_cluster_members{job="cacheservice", cacheservice_member_state="alive"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The nodes do not see the same members
          description: The network between them is interrupted, and both sides serve. Compare `cacheservice members`.

      - alert: CacheserviceRefusesRequests
        expr: rate(cacheservice_request_refused_total{job="cacheservice"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} requests a second"
          description: More than max_in_flight are in progress. The node is overloaded, or waits for others.

      - alert: CacheserviceEventLoopLate
        expr: >
          histogram_quantile(0.99,
          sum by (job, instance, le) (rate(cacheservice_event_loop_delay_seconds_bucket{job="cacheservice"}[5m])))
          > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers late"
          description: The process does not get enough CPU time. Remove CPU limits, or add nodes.

      - alert: CacheserviceReplicationFails
        expr: rate(cacheservice_replication_failures_total{job="cacheservice"}[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Replicas of {{ $labels.instance }} miss {{ $value | humanize }} writes a second"
          description: They get them later, but until then these entries have one copy.

      - alert: CacheserviceLoadsFail
        expr: rate(cacheservice_load_failed_total{job="cacheservice"}[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} loads a second fail"
          description: The database behind the cache fails or is slow. Callers get stale values where that is allowed.

      - alert: CacheserviceJournalFails
        expr: cacheservice_journal_failing{job="cacheservice"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its journal"
          description: Its disk is full or fails, so it refuses writes that have to be there. Its log says why.

      - alert: CacheserviceClockWrong
        expr: increase(cacheservice_clock_jumps_total{job="cacheservice"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} got versions from the future"
          description: The clock of some node or client is more than a minute wrong.

      - alert: CacheserviceReplicasMissing
        expr: max by (job) (cacheservice_replicas_missing{job="cacheservice"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Each entry has {{ $value }} copies fewer than replication_factor"
          description: Nodes are down or share a failure domain. `cacheservice members` says which.
