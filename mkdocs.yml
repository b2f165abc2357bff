# The manual's site. `scripts/docs` builds it with Zensical.
site_name: Comity
site_description: A peer-to-peer attested execution network for data pipelines
# Pages are files, so they also open from a folder. The search needs a web server, such as `scripts/docs --serve`.
use_directory_urls: false

theme:
  # The site loads nothing from other hosts.
  font: false
  features: [navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - tables
  # The specification cites list items by number, so a list that continues after a paragraph must not restart at 1.
  - sane_lists
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # Headings get the anchors that they have on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - Get started:
      - Overview: index.md
      - Install: install.md
      - Quickstart: quickstart.md
      - Concepts: concepts.md
  - Send data to vendors:
      - Export a table: exporter.md
      - Send a nightly feed: recipients.md
      - Apply opt-outs: withdrawals.md
      - Answer a person's request: subject-requests.md
      - Enforce outside the pipeline: release-gate.md
  - Govern a pipeline:
      - dbt: dbt.md
      - Dagster: dagster.md
      - Dagster launch gate: launch.md
      - Scripts and commands: python.md
      - Databases, Spark, and lakes: warehouses.md
  - Write and roll out rules:
      - Allow and mask columns: masking.md
      - Write a policy: policies.md
      - Rule cookbook: rules.md
      - Roll out on existing data: audit-mode.md
      - Test a change: dev.md
  - Work with partners:
      - Create or join a coalition: invite.md
      - Change a coalition: change-coalition.md
      - Share a table: share-data.md
      - Control and encrypt copies: sealing.md
      - Pooled queries: pool.md
  - People and agents:
      - People and approvals: access.md
      - AI agents: agents.md
  - Audit:
      - Verify what you received: verify.md
      - Answer an audit: audit.md
  - Operate:
      - Run a node: operate.md
      - Kubernetes: kubernetes.md
      - Back up and recover: recovery.md
      - Upgrade: upgrade.md
      - Troubleshooting: troubleshooting.md
      - Infrastructure review: infrastructure.md
  - Reference:
      - Guarantees and limits: threats.md
      - Supported tools: support.md
      - Glossary: glossary.md
      - Performance: performance.md
      - By topic:
          - exports-reference.md
          - recipients-reference.md
          - policy-reference.md
          - dbt-reference.md
          - dagster-reference.md
          - stores-reference.md
          - sql-reference.md
          - coalition-reference.md
          - sharing-reference.md
          - pool-reference.md
          - people-reference.md
          - audit-reference.md
          - node-reference.md
      - Commands, settings, and APIs:
          - reference/commands.md
          - reference/settings.md
          - reference/rule-attributes.md
          - reference/causes.md
          - reference/log-events.md
          - reference/metrics.md
          - reference/json.md
          - reference/python.md
          - reference/local-api.md
          - reference/intent-file.md
          - reference/report.md
      - Specification:
          - Reading order: spec/README.md
          - spec/encoding.md
          - spec/names.md
          - spec/record.md
          - spec/signatures.md
          - spec/kinds.md
          - spec/governance.md
          - spec/execution.md
          - spec/table.md
          - spec/accountability.md
          - spec/outcome.md
          - spec/epochs.md
          - spec/decision.md
          - spec/judgement.md
          - spec/credentials.md
          - spec/reviews.md
          - spec/policy.md
          - spec/evidence.md
          - spec/hardware.md
          - spec/tpm.md
          - spec/attesters.md
          - spec/weighting.md
          - spec/lineage.md
          - spec/crossing.md
          - spec/recognition.md
          - spec/clearance.md
          - spec/causes.md
          - spec/bundle.md
          - spec/logs.md
          - spec/report.md
          - spec/peer.md
          - spec/sealing.md
          - spec/sharing.md
          - spec/pooling.md
          - spec/proofs.md
          - spec/invitations.md
          - spec/steps.md
          - spec/events.md
          - spec/rationale.md

plugins:
  - search
