# Alert rules for Prometheus, on the metrics in docs/reference/metrics.md. Scrape the nodes as the job `comity`.
# Each rule names the section of the manual that says what to do.
# The severity `page` needs somebody at once. `ticket` can wait for the next working day.
groups:
  - name: comity
    rules:
      - alert: ComityNodeDown
        expr: up{job="comity"} == 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "The node at {{ $labels.instance }} does not answer."
          runbook: docs/troubleshooting.md#node-is-down

      - alert: ComityNoQuorum
        expr: comity_quorum_reachable == 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "The node at {{ $labels.instance }} cannot reach a quorum, so its steps are not decided."
          runbook: docs/troubleshooting.md#no-quorum

      # The threshold is a day, because people take hours to approve, and an intent expires after a week.
      - alert: ComityIntentDeferredLong
        expr: comity_intent_oldest_waiting_seconds > 86400
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "An intent of {{ $labels.instance }} has waited for {{ $value | humanizeDuration }}."
          runbook: docs/troubleshooting.md#step-is-deferred

      - alert: ComityMemberUnreachable
        expr: comity_member_reachable == 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} reaches no node of {{ $labels.member }}."
          runbook: docs/troubleshooting.md#member-is-unreachable

      # A node reads each peer's records every few seconds. The value is 0 if it has not done so since its start.
      - alert: ComityMemberBehind
        expr: |
          (time() - comity_member_read_timestamp_seconds > 300)
          and on (job, instance, member) (comity_member_reachable == 1)
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is connected to {{ $labels.member }}, but has not finished reading its records for minutes."
          runbook: docs/troubleshooting.md#member-is-behind

      # A node votes on requests from 30 s before to 5 s after its own clock. A reading is up to one second old.
      - alert: ComityClockApart
        expr: |
          abs(comity_clock_timestamp_seconds - timestamp(comity_clock_timestamp_seconds)) > 3
          or on (job, instance) increase(comity_asks_declined_total{code="clock"}[10m]) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from other clocks, so requests for votes are declined."
          runbook: docs/troubleshooting.md#clock-is-wrong

      # The alert ends when the asset is materialized again.
      - alert: ComityVersionWrong
        expr: comity_versions_wrong > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The newest versions of assets of {{ $labels.instance }} are invalidated or tainted; {{ $labels.state }}: {{ $value }}."
          runbook: docs/troubleshooting.md#version-is-invalidated

      # The value is 0 if the node has no certificate.
      - alert: ComityCertificateEnds
        expr: (comity_certificate_expires_timestamp_seconds - time() < 14 * 86400) and (comity_certificate_expires_timestamp_seconds > 0)
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The certificate of the node at {{ $labels.instance }} expires within two weeks, or has expired."
          runbook: docs/troubleshooting.md#certificate-expires

      - alert: ComityCredentialEnds
        expr: (comity_credential_expires_timestamp_seconds - time() < 14 * 86400) and (comity_credential_expires_timestamp_seconds > 0)
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "A credential of the kind {{ $labels.kind }} of the organization at {{ $labels.instance }} expires within two weeks, or has expired."
          runbook: docs/troubleshooting.md#credential-expires

      # The other checks have alerts of their own.
      - alert: ComityRenewalIsDue
        expr: comity_problems{check=~"workers|owner_policy|ends|restore"} > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The node at {{ $labels.instance }} needs a renewal or a confirmation: {{ $labels.check }}."
          runbook: docs/troubleshooting.md#something-else-expires

      # The value is 0 if all records are witnessed, or if the log has no witness.
      - alert: ComityLogUnwitnessed
        expr: comity_log_unwitnessed_seconds > 3600
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "Records of {{ $labels.instance }} in {{ $labels.coalition }} have had no witness for {{ $value | humanizeDuration }}."
          runbook: docs/troubleshooting.md#log-is-not-witnessed

      - alert: ComityStoreSetBack
        expr: comity_store_set_back == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The disk of the node at {{ $labels.instance }} was set back, so it signs nothing."
          runbook: docs/troubleshooting.md#disk-was-set-back

      # A node keeps a proof for ever, so the alert ends after a day.
      - alert: ComityMemberAccused
        expr: comity_members_accused > min_over_time(comity_members_accused[1d])
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "The node at {{ $labels.instance }} holds a new proof that a member contradicted itself."
          runbook: docs/troubleshooting.md#member-contradicted-itself

      # Both values are 0 if the node cannot measure the disk.
      - alert: ComityDiskFilling
        expr: |
          (comity_disk_free_bytes < 0.1 * comity_disk_bytes or comity_disk_free_bytes < 1e9)
          and comity_disk_bytes > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "The disk of the store at {{ $labels.instance }} has {{ $value | humanize1024 }}B left."
          runbook: docs/troubleshooting.md#disk-is-filling
