# Prometheus alerting rules for the metrics in docs/reference/metrics.md. Scrape your nodes with the job name `comity`.
# Each rule's `runbook` annotation links to troubleshooting steps in the manual.
# Alerts with severity `page` need immediate attention. Alerts with severity `ticket` can wait until the next business day.
groups:
  - name: comity
    rules:
      # The three parts cover a target outside Kubernetes, a pod, and a job without any target.
      # A pod that is pending or deleted has no `up` series, so the rule expects every pod that it saw in the last day.
      # It ignores the pod's address, so that a replacement that also fails doesn't restart the two minutes, and it
      # ignores old samples, because a series isn't marked as ended if Prometheus restarts at the same time.
      - alert: ComityNodeDown
        expr: |
          up{job="comity", pod=""} == 0
          or (
            group without (instance) (count_over_time(up{job="comity", pod!=""}[1d]))
            unless on (cluster, namespace, pod) (up{job="comity"} == 1 and count_over_time(up{job="comity"}[2m]))
          )
          or on (job) absent(up{job="comity"})
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "The node {{ with $labels.instance }}at {{ . }} {{ end }}{{ with $labels.pod }}in the pod {{ $labels.namespace }}/{{ . }} {{ end }}is not responding."
          runbook: docs/troubleshooting.md#node-is-down

      - alert: ComityNoQuorum
        expr: comity_quorum_reachable == 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "The node at {{ $labels.instance }} cannot reach a quorum, so no decisions can be made on its steps."
          runbook: docs/troubleshooting.md#no-quorum

      # The threshold is one day, because approvals can take hours and an intent expires after a week.
      - alert: ComityIntentDeferredLong
        expr: comity_intent_oldest_waiting_seconds > 86400
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "An intent on {{ $labels.instance }} has been waiting for {{ $value | humanizeDuration }}."
          runbook: docs/troubleshooting.md#step-is-deferred

      - alert: ComityMemberUnreachable
        expr: comity_member_reachable == 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} cannot reach any node that belongs to {{ $labels.member }}."
          runbook: docs/troubleshooting.md#member-is-unreachable

      # A node syncs each peer's records every few seconds. The metric is 0 if no sync has completed since the node started.
      - alert: ComityMemberBehind
        expr: |
          (time() - comity_member_read_timestamp_seconds > 300)
          and on (job, instance, member) (comity_member_reachable == 1)
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is connected to {{ $labels.member }}, but has not completed a sync of that member's records for several minutes."
          runbook: docs/troubleshooting.md#member-is-behind

      # A node accepts vote requests with a timestamp from 30 s behind to 5 s ahead of its own clock.
      # The clock metric can be up to one second old.
      - alert: ComityClockApart
        expr: |
          abs(comity_clock_timestamp_seconds - timestamp(comity_clock_timestamp_seconds)) > 3
          or on (job, instance) increase(comity_asks_declined_total{code="clock"}[10m]) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The clock on {{ $labels.instance }} is out of sync with other clocks, which causes vote requests to be declined."
          runbook: docs/troubleshooting.md#clock-is-wrong

      # The alert resolves when the asset is materialized again.
      - alert: ComityVersionWrong
        expr: comity_versions_wrong > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The latest versions of some assets on {{ $labels.instance }} are invalidated or tainted ({{ $labels.state }}: {{ $value }})."
          runbook: docs/troubleshooting.md#version-is-invalidated

      # The alert resolves when the asset is materialized again or passes an inspection.
      - alert: ComityInspectionFailed
        expr: comity_inspected_assets{status=~"unreadable|changed|violates"} > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The stored data of some assets on {{ $labels.instance }} failed its latest inspection ({{ $labels.status }}: {{ $value }})."
          runbook: docs/troubleshooting.md#inspection-failed

      # The delay gives a job time to retry, and a running upload time to finish.
      - alert: ComityFeedNotDelivered
        expr: comity_feeds{state=~"failed|unconfirmed|overdue"} > 0
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "Some feeds on {{ $labels.instance }} have not been delivered ({{ $labels.state }}: {{ $value }})."
          runbook: docs/troubleshooting.md#feed-is-not-delivered

      # The metric is 0 if the node has no certificate.
      - alert: ComityCertificateEnds
        expr: (comity_certificate_expires_timestamp_seconds - time() < 14 * 86400) and (comity_certificate_expires_timestamp_seconds > 0)
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The node certificate on {{ $labels.instance }} expires within two weeks or has already expired."
          runbook: docs/troubleshooting.md#certificate-expires

      - alert: ComityCredentialEnds
        expr: (comity_credential_expires_timestamp_seconds - time() < 14 * 86400) and (comity_credential_expires_timestamp_seconds > 0)
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "One of the organization's {{ $labels.kind }} credentials on {{ $labels.instance }} expires within two weeks or has already expired."
          runbook: docs/troubleshooting.md#credential-expires

      # The checks that are not listed here have their own alerts.
      - alert: ComityRenewalIsDue
        expr: comity_problems{check=~"workers|owner_policy|ends|restore"} > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The node at {{ $labels.instance }} has an item that needs to be renewed or confirmed (check: {{ $labels.check }})."
          runbook: docs/troubleshooting.md#something-else-expires

      # The metric is 0 if all records have been witnessed or if the log has no witnesses.
      - alert: ComityLogUnwitnessed
        expr: comity_log_unwitnessed_seconds > 3600
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "Log records on {{ $labels.instance }} in coalition {{ $labels.coalition }} have been waiting for a witness to cosign them for {{ $value | humanizeDuration }}."
          runbook: docs/troubleshooting.md#log-is-not-witnessed

      - alert: ComityStoreSetBack
        expr: comity_store_set_back == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The node at {{ $labels.instance }} has stopped signing, because its disk was reverted to an earlier state."
          runbook: docs/troubleshooting.md#disk-was-reverted-to-an-earlier-state

      # A node stores these proofs permanently, so the alert fires only on an increase and resolves after one day.
      - alert: ComityMemberAccused
        expr: comity_members_accused > min_over_time(comity_members_accused[1d])
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "The node at {{ $labels.instance }} has new proof that a member signed conflicting records."
          runbook: docs/troubleshooting.md#member-contradicted-itself

      # Both metrics are 0 if the node cannot determine its disk usage.
      - alert: ComityDiskFilling
        expr: |
          (comity_disk_free_bytes < 0.1 * comity_disk_bytes or comity_disk_free_bytes < 1e9)
          and comity_disk_bytes > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "The disk that contains the node's store on {{ $labels.instance }} has only {{ $value | humanize1024 }}B free."
          runbook: docs/troubleshooting.md#disk-is-filling
