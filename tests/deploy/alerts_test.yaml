# Series for `promtool test rules`: each alert once as it fires, and once as it does not. The clock begins at 0.
rule_files: [ALERTS]
evaluation_interval: 30s
tests:
  - name: a node that does not answer
    interval: 30s
    input_series:
      - {series: 'up{job="comity",instance="n"}', values: "1x3 0x10"}
      - {series: 'up{job="comity",instance="well"}', values: "1x14"}
      - {series: 'up{job="another",instance="n"}', values: "0x14"}
    alert_rule_test:
      - {alertname: ComityNodeDown, eval_time: 3m, exp_alerts: []}
      - alertname: ComityNodeDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, job: comity, instance: n}
            exp_annotations:
              summary: The node at n is not responding.
              runbook: docs/troubleshooting.md#node-is-down

  - name: the only pod disappears for ten minutes, and returns with a new address
    interval: 30s
    input_series:
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="a"}', values: "1x3 stale"}
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="b"}', values: "_x24 1x20"}
    alert_rule_test:
      - {alertname: ComityNodeDown, eval_time: 3m, exp_alerts: []}
      - alertname: ComityNodeDown
        eval_time: 4m
        exp_alerts: &pod_is_down
          - exp_labels: {severity: page, job: comity, namespace: prod, pod: comity-0}
            exp_annotations:
              summary: The node in the pod prod/comity-0 is not responding.
              runbook: docs/troubleshooting.md#node-is-down
      - {alertname: ComityNodeDown, eval_time: 11m, exp_alerts: *pod_is_down}
      - {alertname: ComityNodeDown, eval_time: 12m, exp_alerts: []}
      - {alertname: ComityNodeDown, eval_time: 20m, exp_alerts: []}

  - name: one of two releases loses its pod
    interval: 30s
    input_series:
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="a"}', values: "1x3 stale"}
      - {series: 'up{job="comity",namespace="staging",pod="comity-0",instance="b"}', values: "1x20"}
    alert_rule_test:
      - {alertname: ComityNodeDown, eval_time: 4m, exp_alerts: *pod_is_down}

  - name: a failing pod is replaced by another failing pod
    interval: 30s
    input_series:
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="a"}', values: "1x3 0 stale"}
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="b"}', values: "_x7 0x9"}
    alert_rule_test:
      - {alertname: ComityNodeDown, eval_time: 4m, exp_alerts: *pod_is_down}
      - {alertname: ComityNodeDown, eval_time: 7m, exp_alerts: *pod_is_down}

  - name: the series ends without a staleness marker
    interval: 30s
    input_series:
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="a"}', values: "1x3"}
    alert_rule_test:
      - {alertname: ComityNodeDown, eval_time: 6m, exp_alerts: *pod_is_down}

  - name: an ordinary restart
    interval: 30s
    input_series:
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="a"}', values: "1x3 stale"}
      - {series: 'up{job="comity",namespace="prod",pod="comity-0",instance="b"}', values: "_x5 0 1x20"}
    alert_rule_test:
      - {alertname: ComityNodeDown, eval_time: 4m, exp_alerts: []}
      - {alertname: ComityNodeDown, eval_time: 10m, exp_alerts: []}

  - name: Prometheus has never found the node
    interval: 30s
    input_series:
      - {series: 'up{job="another",instance="n"}', values: "1x9"}
    alert_rule_test:
      - alertname: ComityNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, job: comity}
            exp_annotations:
              summary: The node is not responding.
              runbook: docs/troubleshooting.md#node-is-down

  - name: no quorum
    interval: 30s
    input_series:
      - {series: 'comity_quorum_reachable{job="comity",instance="n"}', values: "1x3 0x10"}
      - {series: 'comity_quorum_reachable{job="comity",instance="well"}', values: "1x14"}
      - {series: 'comity_quorum_reachable{job="comity",instance="blinks"}', values: "1 0 0 1 0 0 1 0 0 1 0 0 1 0"}
    alert_rule_test:
      - {alertname: ComityNoQuorum, eval_time: 3m, exp_alerts: []}
      - alertname: ComityNoQuorum
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, job: comity, instance: n}
            exp_annotations:
              summary: "The node at n cannot reach a quorum, so no decisions can be made on its steps."
              runbook: docs/troubleshooting.md#no-quorum

  - name: an intent that waits
    interval: 1m
    input_series:
      - {series: 'comity_intent_oldest_waiting_seconds{job="comity",instance="n"}', values: "86400+60x10"}
      - {series: 'comity_intent_oldest_waiting_seconds{job="comity",instance="well"}', values: "7200+60x10"}
    alert_rule_test:
      - {alertname: ComityIntentDeferredLong, eval_time: 5m, exp_alerts: []}
      - alertname: ComityIntentDeferredLong
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n}
            exp_annotations:
              summary: An intent on n has been waiting for 1d 0h 10m 0s.
              runbook: docs/troubleshooting.md#step-is-deferred

  - name: a member out of reach
    interval: 1m
    input_series:
      - {series: 'comity_member_reachable{job="comity",instance="n",member="south.example"}', values: "1x1 0x20"}
      - {series: 'comity_member_reachable{job="comity",instance="n",member="board.example"}', values: "1x22"}
    alert_rule_test:
      - {alertname: ComityMemberUnreachable, eval_time: 16m, exp_alerts: []}
      - alertname: ComityMemberUnreachable
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, member: south.example}
            exp_annotations:
              summary: n cannot reach any node that belongs to south.example.
              runbook: docs/troubleshooting.md#member-is-unreachable

  - name: a member whose records cannot be gone through
    interval: 1m
    input_series:
      - {series: 'comity_member_read_timestamp_seconds{job="comity",instance="n",member="south.example"}', values: "0+60x2 120x20"}
      - {series: 'comity_member_reachable{job="comity",instance="n",member="south.example"}', values: "1x24"}
      # Read a moment ago.
      - {series: 'comity_member_read_timestamp_seconds{job="comity",instance="n",member="board.example"}', values: "0+60x24"}
      - {series: 'comity_member_reachable{job="comity",instance="n",member="board.example"}', values: "1x24"}
      # Away: another alert.
      - {series: 'comity_member_read_timestamp_seconds{job="comity",instance="n",member="away.example"}', values: "0x24"}
      - {series: 'comity_member_reachable{job="comity",instance="n",member="away.example"}', values: "0x24"}
    alert_rule_test:
      - {alertname: ComityMemberBehind, eval_time: 12m, exp_alerts: []}
      - alertname: ComityMemberBehind
        eval_time: 14m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, member: south.example}
            exp_annotations:
              summary: n is connected to south.example, but has not completed a sync of that member's records for several minutes.
              runbook: docs/troubleshooting.md#member-is-behind

  - name: clocks apart
    interval: 30s
    input_series:
      - {series: 'comity_clock_timestamp_seconds{job="comity",instance="ahead"}', values: "4+30x20"}
      - {series: 'comity_clock_timestamp_seconds{job="comity",instance="behind"}', values: "-4+30x20"}
      - {series: 'comity_clock_timestamp_seconds{job="comity",instance="well"}', values: "-1+30x20"}
      - {series: 'comity_clock_timestamp_seconds{job="comity",instance="declines"}', values: "0+30x20"}
      - {series: 'comity_asks_declined_total{job="comity",instance="declines",code="clock"}', values: "0x4 1x16"}
      - {series: 'comity_asks_declined_total{job="comity",instance="well",code="clock"}', values: "7x20"}
      - {series: 'comity_asks_declined_total{job="comity",instance="well",code="busy"}', values: "0+1x20"}
    alert_rule_test:
      - {alertname: ComityClockApart, eval_time: 30s, exp_alerts: []}
      - alertname: ComityClockApart
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: page, job: comity, instance: ahead}
            exp_annotations:
              summary: "The clock on ahead is out of sync with other clocks, which causes vote requests to be declined."
              runbook: docs/troubleshooting.md#clock-is-wrong
          - exp_labels: {severity: page, job: comity, instance: behind}
            exp_annotations:
              summary: "The clock on behind is out of sync with other clocks, which causes vote requests to be declined."
              runbook: docs/troubleshooting.md#clock-is-wrong
          - exp_labels: {severity: page, job: comity, instance: declines, code: clock}
            exp_annotations:
              summary: "The clock on declines is out of sync with other clocks, which causes vote requests to be declined."
              runbook: docs/troubleshooting.md#clock-is-wrong

  - name: versions that were found wrong
    interval: 1m
    input_series:
      - {series: 'comity_versions_wrong{job="comity",instance="n",state="rolled_back"}', values: "0x3 2x10 0x10"}
      - {series: 'comity_versions_wrong{job="comity",instance="n",state="marked"}', values: "0x23"}
    alert_rule_test:
      - {alertname: ComityVersionWrong, eval_time: 6m, exp_alerts: []}
      - alertname: ComityVersionWrong
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, state: rolled_back}
            exp_annotations:
              summary: "The latest versions of some assets on n are invalidated or tainted (rolled_back: 2)."
              runbook: docs/troubleshooting.md#version-is-invalidated
      - {alertname: ComityVersionWrong, eval_time: 20m, exp_alerts: []}

  - name: failed inspections
    interval: 1m
    input_series:
      - {series: 'comity_inspected_assets{job="comity",instance="n",status="violates"}', values: "0x3 2x10 0x10"}
      - {series: 'comity_inspected_assets{job="comity",instance="n",status="matches"}', values: "7x23"}
      - {series: 'comity_inspected_assets{job="comity",instance="n",status="columns_match"}', values: "1x23"}
    alert_rule_test:
      - {alertname: ComityInspectionFailed, eval_time: 6m, exp_alerts: []}
      - alertname: ComityInspectionFailed
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, status: violates}
            exp_annotations:
              summary: "The stored data of some assets on n failed its latest inspection (violates: 2)."
              runbook: docs/troubleshooting.md#inspection-failed
      - {alertname: ComityInspectionFailed, eval_time: 20m, exp_alerts: []}

  - name: a failed feed, and an upload that finishes in time
    interval: 1m
    input_series:
      - {series: 'comity_feeds{job="comity",instance="n",state="failed"}', values: "0x3 1x40 0x10"}
      - {series: 'comity_feeds{job="comity",instance="n",state="unconfirmed"}', values: "0x20 1x20 0x13"}
      - {series: 'comity_feeds{job="comity",instance="n",state="stopped"}', values: "2x55"}
    alert_rule_test:
      - {alertname: ComityFeedNotDelivered, eval_time: 20m, exp_alerts: []}
      - alertname: ComityFeedNotDelivered
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, state: failed}
            exp_annotations:
              summary: "Some feeds on n have not been delivered (failed: 1)."
              runbook: docs/troubleshooting.md#feed-is-not-delivered
      - {alertname: ComityFeedNotDelivered, eval_time: 50m, exp_alerts: []}

  - name: a certificate and a credential that end
    interval: 1m
    input_series:
      - {series: 'comity_certificate_expires_timestamp_seconds{job="comity",instance="n"}', values: "1209600x20"}
      - {series: 'comity_certificate_expires_timestamp_seconds{job="comity",instance="well"}', values: "1214400x20"}
      - {series: 'comity_certificate_expires_timestamp_seconds{job="comity",instance="none"}', values: "0x20"}
      - {series: 'comity_credential_expires_timestamp_seconds{job="comity",instance="n",kind="automation"}', values: "1209600x20"}
      - {series: 'comity_credential_expires_timestamp_seconds{job="comity",instance="n",kind="person"}', values: "1214400x20"}
      - {series: 'comity_credential_expires_timestamp_seconds{job="comity",instance="n",kind="agent"}', values: "0x20"}
    alert_rule_test:
      - {alertname: ComityCertificateEnds, eval_time: 5m, exp_alerts: []}
      - {alertname: ComityCredentialEnds, eval_time: 5m, exp_alerts: []}
      - alertname: ComityCertificateEnds
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n}
            exp_annotations:
              summary: The node certificate on n expires within two weeks or has already expired.
              runbook: docs/troubleshooting.md#certificate-expires
      - alertname: ComityCredentialEnds
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, kind: automation}
            exp_annotations:
              summary: One of the organization's automation credentials on n expires within two weeks or has already expired.
              runbook: docs/troubleshooting.md#credential-expires

  - name: a waiver that has ended
    interval: 1m
    input_series:
      - {series: 'comity_problems{job="comity",instance="n",check="ends"}', values: "1x20"}
      - {series: 'comity_problems{job="comity",instance="n",check="workers"}', values: "0x20"}
      - {series: 'comity_problems{job="comity",instance="n",check="peer"}', values: "1x20"}
    alert_rule_test:
      - {alertname: ComityRenewalIsDue, eval_time: 4m, exp_alerts: []}
      - alertname: ComityRenewalIsDue
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, check: ends}
            exp_annotations:
              summary: "The node at n has an item that needs to be renewed or confirmed (check: ends)."
              runbook: docs/troubleshooting.md#something-else-expires

  - name: a disk that fills
    interval: 1m
    input_series:
      - {series: 'comity_disk_bytes{job="comity",instance="large"}', values: "137438953472x20"}
      - {series: 'comity_disk_free_bytes{job="comity",instance="large"}', values: "34359738368x3 8589934592x16"}
      - {series: 'comity_disk_bytes{job="comity",instance="small"}', values: "2147483648x20"}
      - {series: 'comity_disk_free_bytes{job="comity",instance="small"}', values: "536870912x20"}
      - {series: 'comity_disk_bytes{job="comity",instance="well"}', values: "137438953472x20"}
      - {series: 'comity_disk_free_bytes{job="comity",instance="well"}', values: "34359738368x20"}
      - {series: 'comity_disk_bytes{job="comity",instance="unknown"}', values: "0x20"}
      - {series: 'comity_disk_free_bytes{job="comity",instance="unknown"}', values: "0x20"}
    alert_rule_test:
      - {alertname: ComityDiskFilling, eval_time: 4m, exp_alerts: []}
      - alertname: ComityDiskFilling
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: page, job: comity, instance: large}
            exp_annotations:
              summary: The disk that contains the node's store on large has only 8GiB free.
              runbook: docs/troubleshooting.md#disk-is-filling
          - exp_labels: {severity: page, job: comity, instance: small}
            exp_annotations:
              summary: The disk that contains the node's store on small has only 512MiB free.
              runbook: docs/troubleshooting.md#disk-is-filling

  - name: logs and witnesses
    interval: 1m
    input_series:
      - {series: 'comity_log_unwitnessed_seconds{job="comity",instance="n",coalition="study"}', values: "3000+60x30"}
      - {series: 'comity_log_unwitnessed_seconds{job="comity",instance="n",coalition="idle"}', values: "0x30"}
      - {series: 'comity_log_unwitnessed_seconds{job="comity",instance="n",coalition="busy"}', values: "60x30"}
      - {series: 'comity_store_set_back{job="comity",instance="n"}', values: "0x14 1x15"}
      - {series: 'comity_members_accused{job="comity",instance="n"}', values: "1x14 2x15"}
      - {series: 'comity_members_accused{job="comity",instance="long ago"}', values: "1x30"}
    alert_rule_test:
      - {alertname: ComityLogUnwitnessed, eval_time: 14m, exp_alerts: []}
      - {alertname: ComityStoreSetBack, eval_time: 14m, exp_alerts: []}
      - {alertname: ComityMemberAccused, eval_time: 14m, exp_alerts: []}
      - alertname: ComityLogUnwitnessed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n, coalition: study}
            exp_annotations:
              summary: Log records on n in coalition study have been waiting for a witness to cosign them for 1h 10m 0s.
              runbook: docs/troubleshooting.md#log-is-not-witnessed
      - alertname: ComityStoreSetBack
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: page, job: comity, instance: n}
            exp_annotations:
              summary: The node at n has stopped signing, because its disk was reverted to an earlier state.
              runbook: docs/troubleshooting.md#disk-was-reverted-to-an-earlier-state
      - alertname: ComityMemberAccused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: ticket, job: comity, instance: n}
            exp_annotations:
              summary: The node at n has new proof that a member signed conflicting records.
              runbook: docs/troubleshooting.md#member-contradicted-itself
