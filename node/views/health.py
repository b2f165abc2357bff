"""Derives a node's health: the one list of problems that status, page, metrics, webhook and doctor show.

Functions of the core.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

from comity.attestation.state_machines.node_certificates import get_node_certificates_by_member
from comity.node.client.expiry_schemas import (
    FREE_BYTES_MIN,
    FREE_BYTES_WARN,
    NOTICE_S,
    RENEWAL_S,
    HealthProblem,
)
from comity.node.coalition.expiring_items import find_expiring_items, list_expiring_items
from comity.node.coalition.expiry_messages import (
    ENDING_CHECKS,
    ENDS,
    build_expiry_problem,
    format_expiry_message,
    format_home_option,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import PeerConnection
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.views import node_state
from comity.protocol.limits import ASK_PAST_S
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.responses import NodeStatus

ENDINGS_NAMED_MAX: Final = 10
"""Endings that are a problem of their own. The others are only counted."""
CHECKS: Final = (
    *ENDING_CHECKS,
    "quorum",
    "node",
    "engine",
    "peer",
    "log",
    "coalition",
    "clock",
    "restore",
    "disk",
)
_STATUS: Final = "comity node status"


def build_status_with_health(
    core: CoalitionCore,
    connected: frozenset[str],
    addresses: tuple[str, ...],
    seen: Mapping[str, PeerConnection],
) -> NodeStatus:
    """As `node_state.status`, with the problems."""
    status = node_state.build_node_status(core, connected, addresses, seen)
    is_present = core in core.coalitions.list_active_cores()
    status["problems"] = (
        [
            *_iter_expiry_problems(core),
            *_iter_partner_certificate_problems(core),
            *_iter_status_problems(status),
            *_iter_host_problems(core),
        ]
        if is_present
        else []
    )
    return status


def list_health_problems(
    core: CoalitionCore, connected: frozenset[str], seen: Mapping[str, PeerConnection]
) -> list[HealthProblem]:
    """The problems of the node in one coalition. A coalition that the organization has left has none."""
    return build_status_with_health(core, connected, (), seen).get("problems", [])


def _build_problem(
    check: str, sentence: str, command: str = "", about: str = "", *, is_wrong: bool = False
) -> HealthProblem:
    verdict: Literal["warning", "wrong"] = "wrong" if is_wrong else "warning"
    return {"check": check, "verdict": verdict, "about": about, "sentence": sentence, "command": command}


def _iter_expiry_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    now, home = core.clock.now(), NodeDirectory(core.home) if core.home is not None else None
    noticed = (ending for ending in list_expiring_items(core) if ending.is_noticed)
    due = [
        ending
        for ending in noticed
        if ending.is_due(now, RENEWAL_S if ending.kind == "certificate" else NOTICE_S)
    ]
    due.sort(key=lambda ending: not ending.is_default)
    yield from (build_expiry_problem(ending, now, home) for ending in due[:ENDINGS_NAMED_MAX])
    if more := len(due[ENDINGS_NAMED_MAX:]):
        command = f"comity renew --check{format_home_option(home)}"
        yield _build_problem(ENDS, f"{more} more items have expired or will expire soon", command)


def _iter_partner_certificate_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    """The partners' certificates that end soon. After its end, a certificate is the problem of its member."""
    now = core.clock.now()
    for member, nodes in get_node_certificates_by_member(core.holdings, now).items():
        endings = find_expiring_items(core, nodes.values()) if member != core.identity.member else ()
        for ending in (ending for ending in endings if ending.is_due(now)):
            text = f"at {member}, {format_expiry_message(ending, now)}. Ask that member to run `comity renew`"
            yield _build_problem(ENDS, text, about=member)


def _iter_status_problems(status: NodeStatus) -> Iterator[HealthProblem]:
    if not status["quorum_reachable"]:
        yield _build_problem(
            "quorum", status["undecidable"] or "no decisions can be made right now", _STATUS, is_wrong=True
        )
    if not status["governance_complete"]:
        yield _build_problem(
            "node", "your node cannot vote because it has not received the coalition's policies", _STATUS
        )
    if not status["engine_accepted"]:
        yield _build_problem(
            "engine", "the coalition does not accept your node's version of Comity", is_wrong=True
        )
    if not status["votes"]:
        yield _build_problem("node", "your node is not currently voting", _STATUS)
    for member in status["members"]:
        name = member["member"]
        if problem := member["problem"] or ("" if member["connected"] else "the node is unreachable"):
            yield _build_problem("peer", f"{name}: {problem}", member["cure"], name)
        if member["misbehaviour"]["count"]:
            yield _build_problem("peer", f"{name} has signed conflicting records", _STATUS, name)
    if log := status.get("log"):
        for row in log["witnesses"]:
            if row["problem"]:
                yield _build_problem(
                    "log", f"witness {row['witness']}: {row['problem']}", _STATUS, row["witness"]
                )
    for out in status["coalitions_out"]:
        yield _build_problem(
            "coalition", f"{out['name']}: {out['problem']}", "comity node doctor", out["name"], is_wrong=True
        )


def _iter_host_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    if (begins := core.holdings.epoch.body.started) > core.clock.now() + ASK_PAST_S:
        text = (
            f"the current policies do not take effect until {format_utc_timestamp(begins)}, so no decisions can be made"
            " before then. A system clock is or was wrong"
        )
        yield _build_problem("clock", text, "date -u", is_wrong=True)
    if core.restored.find_unconfirmed_restore() is not None:
        yield _build_problem(
            "restore",
            "the node was restored from a backup, and the restore has not been confirmed",
            core.restored.command,
        )
    if core.home is None:
        return
    with suppress(OSError):
        place = core.store.path.parent
        free = shutil.disk_usage(place).free
        if free < FREE_BYTES_WARN:
            text = f"the store's disk has less than {FREE_BYTES_WARN // 1_048_576} MiB free"
            yield _build_problem("disk", text, f"df {quote_for_shell(place)}", is_wrong=free < FREE_BYTES_MIN)
