# `make docs` builds the site, and `make docs-serve` shows it. It loads nothing from other hosts.
site_name: cacheservice
site_description: A self-hosted cache cluster that protects your database
site_dir: build/site
watch: [cacheservice, proto]
hooks: [docs/hooks/reference.py, docs/hooks/repository.py, docs/hooks/tabs.py]
exclude_docs: /hooks/
not_in_nav: /repository/
validation: { omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn }
extra_css: [site.css]

theme:
  name: material
  font: false
  icon: { logo: material/database-clock }
  features: [content.code.copy, content.tabs.link, navigation.footer, navigation.prune, navigation.sections, navigation.tabs, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

markdown_extensions:
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.tabbed: { alternate_style: true }
  - toc: { permalink: true, toc_depth: 3 }

plugins:
  - search: { separator: '[\s\-,:;/()]+' }
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_style: null
            filters: ["!^_", "!^(allows_direct_reads|placement)$"]
            inherited_members: true
            line_length: 80
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home:
      - Overview: index.md
      - getting-started.md
      - Consistency guarantees: consistency.md
      - glossary.md
      - repository/CHANGELOG.md
      - repository/CONTRIBUTING.md
      - Reporting vulnerabilities: repository/SECURITY.md
  - Guides:
      - Basics:
          - guides/client.md
          - Caching functions: guides/caching-functions.md
          - Protecting the database: guides/protecting-the-database.md
          - Typed values: guides/typed-values.md
          - guides/testing.md
          - guides/hit-ratio-and-staleness.md
          - Command line: guides/command-line.md
          - guides/replacing-redis.md
      - Frameworks:
          - gRPC services: guides/grpc-services.md
          - guides/django.md
          - guides/fastapi.md
          - guides/spring.md
          - SQLAlchemy: guides/sqlalchemy.md
          - Database transactions: guides/transactions.md
          - guides/dogpile.md
          - Go: guides/go.md
          - guides/typescript.md
          - guides/java.md
          - Generated stubs: guides/other-languages.md
      - Use cases:
          - guides/tenants.md
          - guides/sessions.md
          - guides/locks-and-rate-limits.md
          - Collections: guides/collections.md
          - SQL: guides/sql.md
          - Pub/sub: guides/pubsub.md
          - Near cache: guides/near-cache.md
          - guides/follow.md
  - Operations:
      - Deploy:
          - operations/kubernetes.md
          - operations/servers.md
          - Sizing: operations/sizing.md
          - Security: operations/security.md
          - Regions: operations/regions.md
      - Maintain:
          - Runbook: operations/runbook.md
          - Monitoring: operations/monitoring.md
          - operations/restarts.md
          - operations/upgrading.md
          - Persistence: operations/persistence.md
          - operations/backup.md
          - Flushing: operations/flush.md
          - Importing data: operations/import.md
      - Tune:
          - operations/memory.md
          - operations/load-testing.md
  - Reference:
      - Settings: reference/settings.md
      - Commands: reference/commands.md
      - Redis:
          - Protocol: reference/redis-protocol.md
          - Commands: reference/redis-commands.md
      - Python:
          - reference/python/client.md
          - reference/python/sync-client.md
          - reference/python/types.md
          - reference/python/errors.md
          - reference/python/adapters.md
          - reference/python/testing.md
      - gRPC:
          - Overview: reference/grpc-api.md
          - reference/proto/cache.md
          - reference/proto/collections.md
          - reference/proto/explain.md
          - reference/proto/topics.md
          - reference/proto/cluster.md
          - reference/proto/admin.md
  - Design:
      - repository/ARCHITECTURE.md
      - Replication: design/replication.md
      - design/loading.md
      - Storage: design/storage.md
      - gRPC servers: design/transports.md
  - Measurements: benchmarks.md
