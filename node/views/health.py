"""Computes the list of a node's health problems.

`comity node status`, the web UI, the metrics, the webhook, and `comity doctor` all use this same list. These functions
run on the worker thread.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

from comity.attestation.state_machines.node_certificates import get_node_certificates_by_member
from comity.node.access_checks.encryption_checks import iter_key_problems
from comity.node.access_checks.list_losses import list_unconfirmed_losses
from comity.node.access_checks.list_trust import require_recent
from comity.node.client.expiry_schemas import (
    EXPIRY_WARNING_S,
    FREE_BYTES_MIN,
    FREE_BYTES_WARN,
    RENEWAL_WINDOW_S,
    HealthProblem,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.expiring_items import find_expiring_items, list_expiring_items
from comity.node.coalition.expiry_messages import (
    DEFAULT_EXPIRY_CHECK,
    EXPIRY_CHECKS,
    build_expiry_problem,
    format_expiry_message,
    format_home_option,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import PeerConnection
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.filter_lists import find_latest_list_records
from comity.node.derived_state.list_settings import list_limited_names
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.views import node_state
from comity.node.views.feed_problems import iter_feed_problems
from comity.node.views.stored_data import iter_inspection_problems
from comity.protocol.errors import ConfigError
from comity.protocol.limits import VOTE_REQUEST_PAST_S
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.responses import NodeStatus

EXPIRIES_LISTED_MAX: Final = 10
"""The maximum number of expiring items that are reported as separate problems. The rest are only counted."""
CHECKS: Final = (
    *EXPIRY_CHECKS,
    "quorum",
    "node",
    "engine",
    "peer",
    "log",
    "coalition",
    "clock",
    "restore",
    "disk",
    "lists",
    "feeds",
    "uploads",
    "erasures",
    "recipient_keys",
    "inspection",
)
_STATUS_COMMAND: Final = "comity node status"


def build_status_with_health(
    core: CoalitionCore,
    connected: frozenset[str],
    addresses: tuple[str, ...],
    connections: Mapping[str, PeerConnection],
) -> NodeStatus:
    """Return the node's status from `node_state.build_node_status`, with its health problems added."""
    status = node_state.build_node_status(core, connected, addresses, connections)
    is_present = core in core.coalitions.list_active_cores()
    status["problems"] = (
        [
            *_iter_expiry_problems(core),
            *_iter_partner_certificate_problems(core),
            *_iter_status_problems(status),
            *_iter_host_problems(core),
            *_list_opt_out_list_problems(core),
            *iter_feed_problems(core),
            *iter_key_problems(core),
            *iter_inspection_problems(core),
        ]
        if is_present
        else []
    )
    return status


def list_health_problems(
    core: CoalitionCore, connected: frozenset[str], connections: Mapping[str, PeerConnection]
) -> list[HealthProblem]:
    """List the node's health problems in one coalition, or nothing if the organization has left the coalition."""
    return build_status_with_health(core, connected, (), connections).get("problems", [])


def _build_problem(
    check: str, message: str, command: str = "", about: str = "", *, is_error: bool = False
) -> HealthProblem:
    verdict: Literal["warning", "wrong"] = "wrong" if is_error else "warning"
    return {"check": check, "verdict": verdict, "about": about, "sentence": message, "command": command}


def _iter_expiry_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    now = core.clock.now()
    home = NodeDirectory(core.home) if core.home is not None else None
    reportable = (item for item in list_expiring_items(core) if item.is_noticed)
    due = [
        item
        for item in reportable
        if item.is_due(now, RENEWAL_WINDOW_S if item.kind == "certificate" else EXPIRY_WARNING_S)
    ]
    due.sort(key=lambda item: not item.is_default)
    yield from (build_expiry_problem(item, now, home) for item in due[:EXPIRIES_LISTED_MAX])
    if more := len(due[EXPIRIES_LISTED_MAX:]):
        command = f"comity renew --check{format_home_option(home)}"
        yield _build_problem(
            DEFAULT_EXPIRY_CHECK, f"{more} more items have expired or will expire soon", command
        )


def _iter_partner_certificate_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    """Yield a health problem for each soon-to-expire node certificate that belongs to a partner.

    Certificates that have already expired are skipped, because the status reports them among that partner's own
    problems.
    """
    now = core.clock.now()
    for member, nodes in get_node_certificates_by_member(core.record_set, now).items():
        items = find_expiring_items(core, nodes.values()) if member != core.identity.member else ()
        for item in (item for item in items if item.is_due(now)):
            text = f"at {member}, {format_expiry_message(item, now)}. Ask that member to run `comity renew`"
            yield _build_problem(DEFAULT_EXPIRY_CHECK, text, about=member)


def _iter_status_problems(status: NodeStatus) -> Iterator[HealthProblem]:
    if not status["quorum_reachable"]:
        yield _build_problem(
            "quorum",
            status["undecidable"] or "no decisions can be made right now",
            _STATUS_COMMAND,
            is_error=True,
        )
    if not status["governance_complete"]:
        yield _build_problem(
            "node",
            "your node cannot vote because it has not received the coalition's policies",
            _STATUS_COMMAND,
        )
    if not status["engine_accepted"]:
        yield _build_problem(
            "engine", "the coalition does not accept your node's version of Comity", is_error=True
        )
    if not status["votes"]:
        yield _build_problem("node", "your node is not currently voting", _STATUS_COMMAND)
    for member in status["members"]:
        name = member["member"]
        if problem := member["problem"] or ("" if member["connected"] else "the node is unreachable"):
            yield _build_problem("peer", f"{name}: {problem}", member["cure"], name)
        if member["misbehaviour"]["count"]:
            yield _build_problem("peer", f"{name} has signed conflicting records", _STATUS_COMMAND, name)
    if log := status.get("log"):
        for row in log["witnesses"]:
            if row["problem"]:
                yield _build_problem(
                    "log", f"witness {row['witness']}: {row['problem']}", _STATUS_COMMAND, row["witness"]
                )
    for unavailable in status["coalitions_out"]:
        yield _build_problem(
            "coalition",
            f"{unavailable['name']}: {unavailable['problem']}",
            "comity node doctor",
            unavailable["name"],
            is_error=True,
        )


def _list_opt_out_list_problems(core: CoalitionCore) -> list[HealthProblem]:
    try:
        losses = [] if core.home is None else list_unconfirmed_losses(core, NodeDirectory(core.home))
    except ConfigError as exc:
        return [_build_problem("lists", str(exc), is_error=True)]
    return [
        _build_problem(
            "lists",
            f"{loss.message} If the change is intended, confirm it.",
            loss.command,
            format_local_asset_name(core, loss.asset),
        )
        for loss in losses
    ] + list(_iter_expired_list_problems(core))


def _iter_expired_list_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    if core.home is None:
        return
    policies = (
        bundle.policy for coalition in core.coalitions.list_active_cores() for bundle in coalition.policies
    )
    names = {name for policy in policies for name in list_limited_names(policy, "max_age")}
    for name in sorted(names):
        for coalition, version in find_latest_list_records(core, name, PRODUCTION)[:1]:
            try:
                require_recent(coalition, NodeDirectory(core.home), version)
            except RequestRefusedError as exc:
                label = format_local_asset_name(core, version.body.asset)
                yield _build_problem("lists", f"{exc.message} {exc.hint}", "", label)


def _iter_host_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    if (epoch_start := core.record_set.epoch.body.started) > core.clock.now() + VOTE_REQUEST_PAST_S:
        text = (
            f"the current policies do not take effect until {format_utc_timestamp(epoch_start)},"
            " so no decisions can be made"
            " before then. A system clock is or was wrong"
        )
        yield _build_problem("clock", text, "date -u", is_error=True)
    if core.restore_state.find_unconfirmed_restore() is not None:
        yield _build_problem(
            "restore",
            "the node was restored from a backup, and the restore has not been confirmed",
            core.restore_state.confirm_command,
        )
    if core.home is None:
        return
    with suppress(OSError):
        store_directory = core.store.path.parent
        free = shutil.disk_usage(store_directory).free
        if free < FREE_BYTES_WARN:
            text = f"the store's disk has less than {FREE_BYTES_WARN // 1_048_576} MiB free"
            yield _build_problem(
                "disk", text, f"df {quote_for_shell(store_directory)}", is_error=free < FREE_BYTES_MIN
            )
