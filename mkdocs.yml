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
      - Supported tools: support.md
  - Govern a pipeline:
      - Dagster: dagster.md
      - Dagster launch gate: launch.md
      - Stores and IO managers: stores.md
      - Warehouses: warehouses.md
      - Spark: spark.md
      - Delta and Iceberg: lakes.md
      - dbt: dbt-command.md
      - How dbt models are restricted: dbt.md
      - Custom materializations and partial builds: dbt-builds.md
      - Overlapping dbt jobs: dbt-jobs.md
      - dbt on warehouses: dbt-warehouses.md
      - dbt targets and versions: dbt-relations.md
      - Python, Airflow, Prefect: python.md
      - Any command: exec.md
      - Export a table: exporter.md
      - Recipients and feeds: recipients.md
      - Erasure notices: erasure-notices.md
      - The person index: person-index.md
      - File layouts: file-layouts.md
      - Encrypt files with OpenPGP: encryption.md
  - Write rules:
      - Exports and allowlists: exports.md
      - Masking and row filters: masking.md
      - Consent withdrawals: withdrawals.md
      - Policies: policies.md
      - Rule cookbook: rules.md
  - Develop and roll out:
      - Local development: dev.md
      - Pull request previews: previews.md
      - Audit mode: audit-mode.md
      - Inspect stored data: inspect.md
  - Work with partners:
      - Invite a partner: invite.md
      - Create a coalition with files: coalitions.md
      - Join with files: join.md
      - Change a coalition: change-coalition.md
      - Share data: share-data.md
      - Check exports outside the pipeline: release-gate.md
      - Pooled queries: pool.md
      - Offer a table: offer.md
      - Encrypt data (sealing): sealing.md
      - Combine coalitions: recognition.md
  - People and agents:
      - Keys and credentials: access.md
      - Approvals: approvals.md
      - Code reviews: code-review.md
      - Certified operators: certified-operators.md
      - AI agents: agents.md
  - Audit:
      - Verify a report: verify.md
      - Privacy questions: privacy-officer.md
      - Answer a person's request: subject-requests.md
      - Audit log and lineage: audit.md
      - Log witnesses: witnesses.md
      - Export formats: formats.md
  - Operate:
      - Run a node: operate.md
      - Kubernetes: kubernetes.md
      - Workload identity: workloads.md
      - Remote access: remote-access.md
      - Troubleshooting: troubleshooting.md
      - Backup and recovery: recovery.md
      - Upgrade: upgrade.md
  - Security:
      - Infrastructure review: infrastructure.md
      - Guarantees and limits: threats.md
      - Trust tiers and attestation: attestation.md
  - Reference:
      - Glossary: glossary.md
      - Performance: performance.md
      - Advanced topics:
          - dagster-reference.md
          - stores-reference.md
          - sql-reference.md
          - dbt-reference.md
          - exports-reference.md
          - policy-reference.md
          - sharing-reference.md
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
