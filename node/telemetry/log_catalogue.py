"""Every event of the node's log, with its level, its fields and its meaning. The manual's page is made from it.

`log_lines` writes the lines. A test compares this catalogue with the calls that log.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from comity.node.home.config import LogLevel


@dataclass(frozen=True, slots=True)
class LogEvent:
    """One kind of line. `fields` are the names of its own fields, with spaces between them."""

    name: str
    level: LogLevel
    fields: str
    meaning: str


COMMON_FIELDS: Final[Mapping[str, str]] = {
    "at": "The time, in UTC.",
    "level": "`error` needs an operator at once, and `warning` on the same day. `debug` is for finding a fault.",
    "event": "The name of the event. A line of a library has the library's message here.",
    "logger": "The part of the program that wrote the line. Only JSON lines have it.",
    "exception": "The traceback, if the event is a defect.",
    "dropped": "The number of similar lines that the rate limit dropped before this one, if there were any.",
    "left_out": "The names of the fields that were cut or left out, if the line was too long.",
}

EVENTS: Final[Mapping[str, tuple[LogEvent, ...]]] = {
    "Start and stop": (
        LogEvent(
            "node_starting",
            "info",
            "home version",
            "The node loads its code, opens its stores and verifies its coalition files.",
        ),
        LogEvent(
            "node_ready",
            "info",
            "node coalition epoch version",
            "The node answers its peers and local programs.",
        ),
        LogEvent("metrics_served", "info", "host port", "The node serves metrics at this address."),
        LogEvent("page_served", "info", "host port", "The node serves the web page at this address."),
        LogEvent("workers_served", "info", "host port", "The node listens for workers at this address."),
        LogEvent(
            "signal",
            "info",
            "signal",
            "Somebody asked the node to stop, or closed the terminal in which it was started.",
        ),
        LogEvent(
            "signal_outlasted",
            "info",
            "signal",
            "The node got a signal that log rotation sends (SIGHUP, SIGUSR1 or SIGUSR2), and keeps running.",
        ),
        LogEvent("node_stopping", "info", "", "The node closes its connections."),
        LogEvent("node_stopped", "info", "node", "The node has closed its stores."),
        LogEvent(
            "manager_not_told",
            "warning",
            "detail",
            "The node cannot reach the service manager at `NOTIFY_SOCKET`, which will report a failed start.",
        ),
    ),
    "Store and files": (
        LogEvent(
            "store_set_back",
            "error",
            "log signed held",
            "The node has signed a checkpoint that its store does not lead to. It signs nothing more until it has a"
            " new key: run `comity key renew`.",
        ),
        LogEvent(
            "sealing_unready",
            "warning",
            "detail",
            "A partner has asked for a key that this node cannot make. Do what `detail` says.",
        ),
        LogEvent(
            "records_lost",
            "warning",
            "log signed",
            "A witness knows records of an earlier key that the store lacks. After a restore that is expected."
            " Otherwise the disk was set back: repeat lost revocations, and materialize each list again.",
        ),
        LogEvent(
            "log_damaged",
            "error",
            "log",
            "The store lacks an id of the log, so the node signs no more checkpoints. Restore a backup.",
        ),
        LogEvent(
            "two_histories",
            "warning",
            "peer log",
            "Another node has signed two different histories of its log. Its disk was set back, or it lies.",
        ),
        LogEvent(
            "shares_unusable",
            "warning",
            "detail",
            "A note of shares cannot be read or written. If it is `shares.json`, share the assets again.",
        ),
        LogEvent(
            "store_failed",
            "error",
            "detail",
            "A disk operation failed. The node closes the coalition of that store, and stops if it has no other.",
        ),
        LogEvent(
            "store_upgrading",
            "info",
            "store percent",
            "The node upgrades the store of an older version of Comity. It logs this at the start, every five"
            " seconds, and at the end.",
        ),
        LogEvent(
            "store_made_anew",
            "warning",
            "store",
            "The store is empty, but the organization had a node before. Version numbers now start from the current"
            " time.",
        ),
        LogEvent(
            "boot_unknown",
            "warning",
            "file detail",
            "The node cannot read the machine's boot id from `file`. If the node is killed, its peers read all its "
            "records again.",
        ),
        LogEvent("coalition_written", "info", "epoch", "The node has brought its coalition file up to date."),
        LogEvent(
            "coalition_not_written",
            "warning",
            "detail",
            "The node cannot update its coalition file. It continues with the records in its store.",
        ),
        LogEvent(
            "coalition_file_unreadable",
            "warning",
            "detail",
            "Somebody changed `coalition.toml`, and the node cannot read it.",
        ),
        LogEvent(
            "governed_not_written",
            "error",
            "detail",
            "The node cannot write `governed.json`, so steps on this machine use the earlier list of governed "
            "assets. It retries every minute.",
        ),
        LogEvent(
            "observed_unreadable",
            "warning",
            "detail",
            "`observed.json` is damaged, so audit mode is off and policy is enforced for all assets.",
        ),
        LogEvent(
            "observation_failed",
            "warning",
            "step detail",
            "A step in audit mode ran, but is missing from `comity audit-mode report`.",
        ),
    ),
    "Coalitions": (
        LogEvent(
            "epoch_waits",
            "info",
            "epoch begins",
            "The node learned of a configuration version (epoch) that begins later.",
        ),
        LogEvent("epoch_began", "info", "epoch record members", "A new configuration version is in force."),
        LogEvent(
            "member_left",
            "warning",
            "member epoch name",
            "Your organization is not a member in the coalition's newest configuration version. The node only shows"
            " the records that it has.",
        ),
        LogEvent(
            "proposal_over",
            "info",
            "file detail",
            "A draft in the folder `proposals` can no longer become the next configuration version.",
        ),
        LogEvent(
            "proposal_unreadable",
            "warning",
            "detail",
            "Somebody changed a file in the folder `proposals`, and the node cannot read it.",
        ),
        LogEvent(
            "draft_ignored",
            "debug",
            "epoch detail",
            "A peer sent a draft that cannot follow the newest configuration version.",
        ),
        LogEvent(
            "coalition_joined",
            "info",
            "coalition",
            "The running node has opened another coalition, and decides in it.",
        ),
        LogEvent(
            "coalition_not_opened",
            "error",
            "detail",
            "The node cannot open a coalition that was added. It continues with the others.",
        ),
        LogEvent(
            "coalition_out",
            "error",
            "name detail",
            "The node decides nothing in this coalition. It continues with the others.",
        ),
        LogEvent(
            "coalition_failed",
            "error",
            "name",
            "A task of this coalition hit a defect. `coalition_out` follows.",
        ),
    ),
    "Decisions": (
        LogEvent("asked", "debug", "ask members", "The node asked this number of members to vote."),
        LogEvent("voted", "debug", "ask vote mode", "The node cast a vote."),
        LogEvent(
            "ask_declined",
            "info",
            "peer ask code",
            "The node declined to vote, for the reason in `code`. `peer` is empty for its own request.",
        ),
        LogEvent(
            "decided",
            "info",
            "intent decision outcome votes ms",
            "The node stored a permit (`execute`, `restrict`) or a refusal (`refuse`), `ms` milliseconds after it "
            "asked.",
        ),
        LogEvent(
            "intent_waits",
            "info",
            "intent standing needs causes asks",
            "An intent is `deferred`, `held` for lack of a quorum, or `expired`. `comity waiting` says what to do.",
        ),
        LogEvent(
            "asked_before",
            "warning",
            "ask",
            "The node found a voting round from before its start. It asks again later.",
        ),
        LogEvent(
            "intents_withdrawn",
            "info",
            "intents",
            "The node withdrew its intents that can no longer succeed, because their outputs or inputs have newer "
            "versions.",
        ),
    ),
    "Records": (
        LogEvent(
            "adverse_record",
            "warning",
            "record kind member subjects",
            "The node accepted a revocation, a suspension, a failed check or a similar record. It names at most "
            "four subjects.",
        ),
        LogEvent(
            "records_rejected",
            "warning",
            "peer reason count",
            "Records failed verification. Without `peer`, they came from a local program or a file.",
        ),
        LogEvent(
            "contradiction_proved",
            "warning",
            "accused one other",
            "Two records show that a member contradicts itself. The node published the proof.",
        ),
        LogEvent(
            "contradicts_itself",
            "error",
            "accused one other",
            "Your organization contradicts itself. Its key is used by two nodes, or was stolen.",
        ),
        LogEvent(
            "version_taken_back",
            "warning",
            "asset partition actuation outcome",
            "One of your versions was invalidated, and is rolled back or quarantined.",
        ),
        LogEvent(
            "version_marked",
            "warning",
            "asset actuation",
            "A version is tainted, because one of its inputs was invalidated. Policies can forbid its use.",
        ),
        LogEvent(
            "version_out_of_date",
            "warning",
            "asset actuation",
            "A list has changed since a version was made. That counts as a withdrawal, and its period has ended.",
        ),
        LogEvent(
            "voucher_not_collected",
            "warning",
            "coalition reason",
            "Data that cross from this recognised coalition have no voucher. The node tries again by itself.",
        ),
        LogEvent(
            "vouchers_withdrawn",
            "warning",
            "coalition vouchers",
            "The node has withdrawn vouchers, because a version is no longer sound or an owner no longer agrees.",
        ),
        LogEvent(
            "lists_not_compared",
            "warning",
            "asset generation",
            "The node cannot compare a version of a list with a later one, so it counts the change as a withdrawal.",
        ),
        LogEvent(
            "version_unmarked",
            "info",
            "asset actuation",
            "The input of a tainted version is valid again, so the node removed its own taint.",
        ),
        LogEvent(
            "twin_written",
            "info",
            "name kind asset",
            "The node had stopped between writing to the stores of two coalitions. It has now written the missing "
            "record.",
        ),
        LogEvent(
            "twin_missing", "warning", "name kind detail", "The node could not write such a missing record."
        ),
        LogEvent(
            "records_unreadable",
            "warning",
            "peer detail",
            "A peer's answer does not contain readable records.",
        ),
        LogEvent(
            "page_unreadable",
            "warning",
            "peer detail",
            "A peer's answer is not a readable page of its list of records.",
        ),
        LogEvent(
            "record_unbearable",
            "error",
            "record member",
            "The node hit a defect while it judged a record. Please report it with the traceback.",
        ),
    ),
    "Peers": (
        LogEvent("peer_up", "info", "peer", "A peer is connected."),
        LogEvent("peer_down", "info", "peer", "A peer is no longer connected."),
        LogEvent(
            "peers_unusable",
            "warning",
            "detail",
            "The certificates and addresses of peers contradict each other. The node keeps its earlier list of "
            "peers.",
        ),
        LogEvent(
            "peer_certificate_ended",
            "warning",
            "peer ended",
            "A peer's certificate has expired. The nodes exchange only governance records until the peer shows a "
            "new one.",
        ),
        LogEvent("peer_silent", "debug", "peer reason", "A peer did not answer a request."),
        LogEvent(
            "peer_unbearable",
            "error",
            "peer",
            "The node hit a defect while it processed a peer's message. Please report it with the traceback.",
        ),
        LogEvent(
            "stream_rules_broken",
            "warning",
            "peer detail",
            "A peer sent an invalid frame, so the node closed the stream.",
        ),
        LogEvent("stream_broke", "debug", "peer detail", "A stream to a peer broke."),
        LogEvent("no_stream", "debug", "peer detail", "The node could not connect to a peer."),
        LogEvent("stream_failed", "debug", "detail", "A stream ended with a network error."),
        LogEvent(
            "connection_refused",
            "debug",
            "detail",
            "The node closed connections without a handshake, because too many arrive.",
        ),
        LogEvent(
            "notice_unreadable", "debug", "peer detail", "The node cannot read a peer's gossip message."
        ),
        LogEvent("gossip_failed", "debug", "detail", "A part of gossip failed. No decision depends on it."),
        LogEvent(
            "gossip_ended",
            "warning",
            "detail",
            "Gossip stopped, and restarts after a while. The node polls its peers meanwhile.",
        ),
        LogEvent(
            "handler_failed",
            "error",
            "peer",
            "The node hit a defect while it answered a peer. Please report it with the traceback.",
        ),
        LogEvent(
            "answer_too_large",
            "error",
            "peer detail",
            "An answer is larger than a frame may be. This is a defect.",
        ),
    ),
    "Local API, workers and agents": (
        LogEvent(
            "request",
            "info",
            "method path role status ms worker",
            "A program called the local API. `role` is empty without a known token, and `worker` is empty for other"
            " callers.",
        ),
        LogEvent("request_failed", "error", "path error detail", "The node failed to answer a request."),
        LogEvent(
            "worker_certificate_unusable",
            "warning",
            "detail",
            "The node cannot use the certificate files for workers. It keeps the previous certificate.",
        ),
        LogEvent(
            "worker_token_unreadable",
            "warning",
            "detail",
            "The file of a worker's token is damaged, so the node refuses that worker.",
        ),
        LogEvent(
            "agent_runner_started",
            "info",
            "credential walls",
            "An agent's queries run in a sandbox with the protections in `walls`: `limits`, `landlock`, `seccomp`.",
        ),
        LogEvent(
            "agent_walls_missing",
            "warning",
            "credential walls",
            "The sandbox lacks these protections, because the kernel does not have them.",
        ),
        LogEvent(
            "agent_runner_ended",
            "warning",
            "detail",
            "The process that reads data for an agent ended without an answer. Its error is above this line. The "
            "next call restarts it.",
        ),
    ),
    "Pooled queries": (
        LogEvent(
            "question_unanswered",
            "warning",
            "question state",
            "This site has made no answer to a question. `comity offer --show QUESTION` says why.",
        ),
        LogEvent(
            "offer_misfit",
            "warning",
            "table",
            "An offered table cannot be read, or does not fit its terms any more. `comity offer` says why.",
        ),
    ),
    "Web page, webhook and OpenLineage": (
        LogEvent("page_entered", "info", "role", "A browser signed in to the web page with a link."),
        LogEvent("page_report", "info", "since until", "The page has given an audit report to a browser."),
        LogEvent("page_report_failed", "warning", "error", "The page could not write an audit report."),
        LogEvent(
            "page_login",
            "info",
            "issuer subject name recheck",
            "A person logged in at the provider. `recheck` is `refresh token`, or `browser` if the provider gave none.",
        ),
        LogEvent("page_login_failed", "warning", "detail", "A login at the provider opened no session."),
        LogEvent(
            "page_recheck_failed",
            "warning",
            "subject detail",
            "The provider did not confirm a person again. The session ends, unless a retry succeeds in time.",
        ),
        LogEvent(
            "page_request",
            "info",
            "method path role status",
            "The web page called the node. Requests that only read have the level `debug`. `role` is empty without "
            "a session. Status 403 can mean a foreign origin or a wrong host name.",
        ),
        LogEvent("notification_sent", "debug", "attempt", "The webhook accepted a message."),
        LogEvent(
            "notification_waits",
            "info",
            "attempt detail",
            "The webhook did not accept a message. The node retries.",
        ),
        LogEvent(
            "notification_failed",
            "warning",
            "host detail",
            "The webhook rejected a message, or failed eight times. The node drops the message.",
        ),
        LogEvent(
            "notification_dropped",
            "warning",
            "waiting",
            "The webhook's queue is full, so the node dropped a message.",
        ),
        LogEvent(
            "lineage_event_waits",
            "warning",
            "host detail",
            "The OpenLineage endpoint did not accept an event. The node retries, and later events wait.",
        ),
        LogEvent(
            "lineage_event_dropped",
            "warning",
            "host detail",
            "The OpenLineage endpoint rejected an event for good. The node continues with the next one.",
        ),
        LogEvent(
            "lineage_event_unmade",
            "warning",
            "record detail",
            "The node cannot build the events of a record, for example because a record that they need was pruned.",
        ),
    ),
}
"""The events, by the heading under which the manual lists them."""
