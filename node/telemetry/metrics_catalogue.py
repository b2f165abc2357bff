"""Every metric of a node, with its meaning and its labels. `metrics` and the manual's page are made from it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric.

    Attributes:
        meaning: the help text that Prometheus gets.
        labels: the names of its labels in their order, each with its values.
        trouble: the sign of a problem, if the metric can show one.
    """

    name: str
    meaning: str
    labels: Mapping[str, str] = field(default_factory=dict[str, str])
    trouble: str = ""


_COALITION: Final = {"coalition": "the coalition's name, or the start of its id if two have one name"}
GROUPS: Final[Mapping[str, tuple[Metric, ...]]] = {
    "Decisions": (
        Metric(
            "comity_decisions_total",
            "Permits and refusals of this organization's intents, by their most restrictive outcome.",
            {"outcome": "`execute`, `restrict` or `refuse`"},
            trouble="Unexpected refusals appear. Run `comity why INTENT`.",
        ),
        Metric(
            "comity_decision_seconds",
            "Time from the last request for votes on an intent to its stored permit or refusal.",
            trouble="The 95th percentile exceeds 1 s: a member is slow. Votes time out after 5 s.",
        ),
        Metric(
            "comity_intents_settled_total",
            "Voting rounds on this organization's intents, by result. A deferred intent can have several.",
            {"standing": "`permitted`, `refused`, `deferred`, `held` or `expired`"},
            trouble="`held` grows (no quorum), or any intent is `expired`.",
        ),
        Metric(
            "comity_asks_sent_total",
            "Requests for votes that this node sent, including repeats.",
            trouble="It grows much faster than the decisions.",
        ),
        Metric(
            "comity_votes_total",
            "Votes that this node cast, on its own and other members' requests.",
            {"mode": "`execute`, `restrict`, `defer` or `refuse`"},
            trouble="It stays constant while others ask for votes.",
        ),
        Metric(
            "comity_asks_declined_total",
            "Requests on which this node declined to vote.",
            {"code": "the reason, which `comity cause CODE` explains"},
            trouble="`clock` or `policy_fault` grows, or `governance_missing` grows for minutes.",
        ),
        Metric(
            "comity_intents_waiting",
            "This organization's undecided intents.",
            {"standing": "`asking`, `deferred` or `held`"},
            trouble="It only grows.",
        ),
        Metric(
            "comity_intents_waiting_for",
            "This organization's waiting intents, by what they need. An intent can need several things.",
            {"need": "the code of a need, or `other`"},
            trouble="`approval` is above 0. Run `comity waiting`.",
        ),
        Metric(
            "comity_intent_oldest_waiting_seconds",
            "Age of the oldest waiting intent or held run, or 0 if nothing waits.",
            trouble="It exceeds the time that your people take to approve.",
        ),
    ),
    "Members": (
        Metric(
            "comity_quorum_reachable",
            "1 if this member and the connected members whose votes count form a quorum.",
            trouble="It is 0 for a minute: nothing is decided.",
        ),
        Metric(
            "comity_member_reachable",
            "1 if a node of the member is connected. It is also 1 for this member.",
            {"member": "the member's name"},
            trouble="It is 0 for longer than that member's maintenance takes.",
        ),
        Metric(
            "comity_member_read_timestamp_seconds",
            "The last time that this node read all governance records of a member, or 0 if it has not since its"
            " start.",
            {"member": "the member's name"},
            trouble="It is minutes old while the member is connected.",
        ),
        Metric(
            "comity_peers_known",
            "Nodes of other members that have a valid certificate.",
            trouble="It differs from the number that you expect.",
        ),
        Metric(
            "comity_peers_connected",
            "Nodes of other members that are connected.",
            trouble="It goes up and down: the network is unstable.",
        ),
        Metric(
            "comity_voting",
            "1 if this node votes. After a start, it first reads the records of enough members for a quorum.",
            trouble="It is 0 a minute after the start.",
        ),
        Metric(
            "comity_governance_complete",
            "1 if this node has the taxonomy and the policies that are in force.",
            trouble="It is 0 a minute after the start.",
        ),
        Metric(
            "comity_members_accused",
            "Members against which this node holds a proof of misbehaviour, such as two histories of a log.",
            trouble="It is above 0. `comity node status` names them.",
        ),
        Metric(
            "comity_requests_sent_total",
            "Requests to peers.",
            {
                "kind": "`ask`, `ask_shares`, `cosign`, `feed`, `fetch`, `files`, `head` or `offer`",
                "result": "`answered`, `cancelled`, or the reason why no answer came",
            },
            trouble="`timeout` or `failed` grows: a peer is overloaded or faulty.",
        ),
        Metric(
            "comity_requests_received_total",
            "Requests from peers.",
            {
                "kind": "`ask`, `ask_shares`, `cosign`, `feed`, `fetch`, `files`, `head`, `offer` or `unknown`",
                "result": "`answered`, `unreadable` or `failed`",
            },
            trouble="`unreadable` grows (a peer is hostile, or runs another version of Comity), or `failed` grows "
            "(a defect in this node).",
        ),
        Metric(
            "comity_peer_bytes_total",
            "Bytes of requests and answers between peers, without framing.",
            {"direction": "`sent` or `received`"},
        ),
    ),
    "Records": (
        Metric(
            "comity_records_admitted_total",
            "Records from peers, files and local programs that were verified and stored. Votes and records that"
            " come with a request for votes are not counted.",
            {"kind": "the kind of record"},
        ),
        Metric(
            "comity_adverse_records_total",
            "Revocations, suspensions, failed checks and similar records among the stored ones.",
            {"kind": "the kind of record"},
            trouble="It grows. The log event is `adverse_record`.",
        ),
        Metric(
            "comity_records_rejected_total",
            "Records that failed verification.",
            {"reason": "the code of the failure, or `malformed`"},
            trouble="It grows: a peer is hostile, or runs another version of Comity. The log event is "
            "`records_rejected`.",
        ),
        Metric(
            "comity_records_parked_total",
            "Records that had to wait for the certificate or credential of their key.",
            trouble="It keeps growing.",
        ),
        Metric(
            "comity_versions_wrong",
            "This organization's newest versions that are invalidated or tainted. The 200 latest reports of "
            "each kind are examined.",
            {"state": "`barred` (out of date), `marked` (tainted), `quarantined` or `rolled_back`"},
            trouble="It is above 0. Run `comity why ASSET`.",
        ),
        Metric(
            "comity_feed_pages_total",
            "Pages of peers' lists of records that this node fetched to stay in sync.",
            {"result": "`read` or `unreadable`"},
            trouble="It stays constant while peers are connected.",
        ),
        Metric(
            "comity_epoch_number",
            "The number of the configuration version (epoch) in force.",
            trouble="It differs between members.",
        ),
    ),
    "Log and witnesses": (
        Metric("comity_log_records", "Records in this node's log.", _COALITION),
        Metric("comity_log_witnessed_records", "Records of the log that a witness has cosigned.", _COALITION),
        Metric(
            "comity_log_unwitnessed_seconds",
            "Age of the first record that no witness has cosigned. It is 0 if there is none, or if the log has no"
            " witness.",
            _COALITION,
            trouble="It exceeds an hour. `comity node status` names the problem of each witness.",
        ),
        Metric(
            "comity_store_set_back",
            "1 if this node has signed a checkpoint that its store does not lead to.",
            trouble="It is 1: the node signs nothing. Run `comity node doctor`.",
        ),
    ),
    "Process, disk and expiry dates": (
        Metric(
            "comity_worker_queue_calls",
            "Calls that wait for the thread that judges, including the running call.",
            trouble="It stays above 50: the node is overloaded.",
        ),
        Metric(
            "comity_worker_call_seconds",
            "Duration of each call in the thread that judges.",
            trouble="Calls exceed 0.5 s. They delay the node's votes.",
        ),
        Metric(
            "comity_store_commit_seconds",
            "Duration of each commit to the store, including waits for the disk.",
            trouble="The 95th percentile exceeds 0.05 s: the disk is slow.",
        ),
        Metric(
            "comity_store_bytes", "Size of the store's files.", trouble="It approaches the size of the disk."
        ),
        Metric(
            "comity_disk_free_bytes",
            "Space that the node's user can still use on the store's disk, or 0 if that is unknown.",
            trouble="It is below a tenth of the disk, or below 1 GB.",
        ),
        Metric("comity_disk_bytes", "Size of the store's disk."),
        Metric(
            "comity_notifications_total",
            "Messages for the webhook.",
            {"result": "`sent`, `failed` or `dropped`"},
            trouble="`failed` grows: the receiver is down, or rejects messages.",
        ),
        Metric(
            "comity_api_requests_total",
            "Requests to the local API and the web page.",
            {"role": "the token's role, `page`, `worker/NAME`, or none", "status": "the HTTP status"},
            trouble="401 (a wrong or old token), 500 (a defect) or 503 (no quorum, or overload) grows.",
        ),
        Metric(
            "comity_log_lines_dropped_total",
            "Log lines that the rate limit dropped.",
            trouble="It grows. The lines with `dropped` name the source.",
        ),
        Metric(
            "comity_clock_timestamp_seconds",
            "The clock by which this node votes.",
            trouble="It differs from other clocks by more than 2 s.",
        ),
        Metric(
            "comity_start_timestamp_seconds",
            "The time at which this node started.",
            trouble="It changes unexpectedly: something restarts the node.",
        ),
        Metric(
            "comity_certificate_expires_timestamp_seconds",
            "The time at which the certificate in use expires, or 0 if there is none.",
            trouble="It is less than two weeks away. Run `comity renew`.",
        ),
        Metric(
            "comity_credential_expires_timestamp_seconds",
            "The time at which this organization's next credential expires or has expired, or 0. Credentials that "
            "have a successor, are revoked or let end, or last less than a week do not count. One that lasts less "
            "than four weeks counts only in its second half.",
            {"kind": "`agent`, `automation` or `person`"},
            trouble="It is less than two weeks away. Run `comity renew`.",
        ),
        Metric(
            "comity_problems",
            "The problems that `comity node status`, the web page and the doctor show, in all coalitions.",
            {"check": "the doctor's check, such as `credentials`, `ends` or `peer`"},
            trouble="It is above 0. Run `comity node status`.",
        ),
        Metric("comity_info", "Always 1.", {"version": "the version of Comity"}),
    ),
}
"""The metrics, by the heading under which the manual lists them."""
METRICS: Final[Mapping[str, Metric]] = {metric.name: metric for group in GROUPS.values() for metric in group}
PROCESS_METRICS: Final = ("process_cpu_seconds_total", "process_resident_memory_bytes", "process_open_fds")
"""Some of the metrics that the library of Prometheus adds on Linux."""
