# Alerts for `cacheservice follow`; see docs/operations/runbook.md. Scrape the followers of one database as one job.
groups:
  - name: cacheservice-follow
    rules:
      - alert: CacheserviceFollowLags
        # One follower is enough.
        expr: >
          absent(cacheservice_follow_lag_seconds{job="follow"} < 10 and cacheservice_follow_ready{job="follow"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No follower is within 10 seconds of the database
          description: The cache serves rows that have changed. Read the followers' logs.
          runbook_url: docs/operations/runbook.md#changes-in-the-database-are-not-followed

      - alert: CacheserviceFollowIncomplete
        expr: max by (job) (cacheservice_follow_problems{job="follow"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The follower may miss changes of a mapped table
          description: Either the table is flushed instead, or the cache may serve rows that have changed. The followers' logs say which, and what to do.
          runbook_url: docs/operations/runbook.md#changes-in-the-database-are-not-followed

      - alert: CacheserviceFollowFlushesOften
        expr: max by (job, reason) (changes(cacheservice_follow_flushes_total{job="follow"}[30m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "All entries of a table are invalidated again and again ({{ $labels.reason }})"
          description: Each time, they are loaded from the database again.
          runbook_url: docs/operations/runbook.md#changes-in-the-database-are-not-followed
