"""Derives a node's health: the one list of problems that status, page, metrics, webhook and doctor show.

Functions of the core.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

from comity.node.client.ending_forms import NOTICE_S, RENEWAL_S, Ending, EndingKind, HealthProblem
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import PeerConnection
from comity.node.home.home import ORGANIZATION_KEY, Home
from comity.node.messages.escaping import word
from comity.node.views import node_state
from comity.node.views.endings import own_endings
from comity.protocol.writing.toml_values import date_of

if TYPE_CHECKING:
    from comity.node.client.answers import NodeStatus

FREE_BYTES_MIN: Final = 64 * 1_048_576
"""A node that cannot write stops. With less free space, a day of votes may not fit."""
FREE_BYTES_WARN: Final = 1_024 * 1_048_576
ENDINGS_NAMED_MAX: Final = 10
"""Endings that are a problem of their own. The others are only counted."""
CHECK_OF: Final[Mapping[EndingKind, str]] = {
    "certificate": "certificate",
    "credential": "credentials",
    "token": "workers",
    "consent": "owner_policy",
}
"""The doctor's check for an ending. All other kinds belong to `ENDS`."""
ENDS: Final = "ends"
ENDING_CHECKS: Final = (*CHECK_OF.values(), ENDS)
CHECKS: Final = (*ENDING_CHECKS, "quorum", "node", "engine", "peer", "log", "coalition", "restore", "disk")
_STATUS: Final = "comity node status"


def status_with_health(
    core: CoalitionCore,
    connected: frozenset[str],
    addresses: tuple[str, ...],
    seen: Mapping[str, PeerConnection],
) -> NodeStatus:
    """As `node_state.status`, with the problems."""
    status = node_state.status(core, connected, addresses, seen)
    is_present = core in core.coalitions.present()
    status["problems"] = [*_of_endings(core), *_of_members(status), *_of_machine(core)] if is_present else []
    return status


def health(
    core: CoalitionCore, connected: frozenset[str], seen: Mapping[str, PeerConnection]
) -> list[HealthProblem]:
    """The problems of the node in one coalition. A coalition that the organization has left has none."""
    return status_with_health(core, connected, (), seen).get("problems", [])


def _problem(
    check: str, sentence: str, command: str = "", about: str = "", *, is_wrong: bool = False
) -> HealthProblem:
    verdict: Literal["warning", "wrong"] = "wrong" if is_wrong else "warning"
    return {"check": check, "verdict": verdict, "about": about, "sentence": sentence, "command": command}


def _of_endings(core: CoalitionCore) -> Iterator[HealthProblem]:
    now, home = core.clock.now(), Home(core.home) if core.home is not None else None
    noticed = (ending for ending in own_endings(core) if ending.is_noticed)
    due = [
        ending
        for ending in noticed
        if ending.is_due(now, RENEWAL_S if ending.kind == "certificate" else NOTICE_S)
    ]
    due.sort(key=lambda ending: not ending.is_default)
    yield from (ending_problem(ending, now, home) for ending in due[:ENDINGS_NAMED_MAX])
    if more := len(due[ENDINGS_NAMED_MAX:]):
        command = f"comity renew --check{_home_option(home)}"
        yield _problem(ENDS, f"{more} more things end soon, or have ended", command)


def ending_problem(ending: Ending, now: int, home: Home | None) -> HealthProblem:
    sentence = ending_sentence(ending, now) + (f": {ending.obstacle}" if ending.obstacle else "")
    is_wrong = ending.ends <= now and ending.is_default and ending.kind != "consent"
    check = CHECK_OF.get(ending.kind, ENDS)
    return _problem(check, sentence, renewal_command(ending, home), ending.name, is_wrong=is_wrong)


def ending_sentence(ending: Ending, now: int) -> str:
    return f"{ending.what} {'expired' if ending.ends <= now else 'expires'} on {date_of(ending.ends)}"


def renewal_command(ending: Ending, home: Home | None) -> str:
    """The command that renews something, from any folder of the node's machine; empty if no command can."""
    if ending.obstacle:
        return ""
    command = "comity renew" if ending.is_default else f"comity renew {ending.id[:12]}"
    command += _home_option(home)
    if ending.needs_key == "holder":
        return f"{command} --key FILE"
    has_key = home is None or home.key(ORGANIZATION_KEY).exists() or home.devices.exists()
    return f"{command} --organization-key FILE" if ending.needs_key and not has_key else command


def _home_option(home: Home | None) -> str:
    return f" --home {word(home.path.absolute())}" if home is not None else ""


def _of_members(status: NodeStatus) -> Iterator[HealthProblem]:
    if not status["quorum_reachable"]:
        yield _problem(
            "quorum", status["undecidable"] or "nothing can be decided now", _STATUS, is_wrong=True
        )
    if not status["governance_complete"]:
        yield _problem("node", "the rules have not arrived, so your node cannot vote", _STATUS)
    if not status["engine_accepted"]:
        yield _problem("engine", "the coalition does not accept your node's version of Comity", is_wrong=True)
    if not status["votes"]:
        yield _problem("node", "your node does not vote now", _STATUS)
    for member in status["members"]:
        name = member["member"]
        if problem := member["problem"] or ("" if member["connected"] else "it cannot be reached"):
            yield _problem("peer", f"{name}: {problem}", member["cure"], name)
        if member["misbehaviour"]["count"]:
            yield _problem("peer", f"{name} has signed contradicting records", _STATUS, name)
    for row in log["witnesses"] if (log := status.get("log")) else ():
        if row["problem"]:
            yield _problem("log", f"witness {row['witness']}: {row['problem']}", _STATUS, row["witness"])
    for out in status["coalitions_out"]:
        yield _problem(
            "coalition", f"{out['name']}: {out['problem']}", "comity node doctor", out["name"], is_wrong=True
        )


def _of_machine(core: CoalitionCore) -> Iterator[HealthProblem]:
    if core.restored.unconfirmed() is not None:
        yield _problem(
            "restore",
            "the node was restored from a backup, and nobody has confirmed that",
            core.restored.command,
        )
    with suppress(OSError):
        place = core.store.path.parent
        free = shutil.disk_usage(place).free
        if free < FREE_BYTES_WARN:
            text = f"less than {FREE_BYTES_WARN // 1_048_576} MiB are free on the store's disk"
            yield _problem("disk", text, f"df {word(place)}", is_wrong=free < FREE_BYTES_MIN)
