"""Tells an approver who wrote and reviewed a request's code, and what has changed since the last approval."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.node.client.code_schemas import AssetCode
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import approvals_of, author_of, why_not_counted
from comity.node.derived_state.code_reviews import changes_between, code_of_intent
from comity.node.derived_state.intent_status import governance_at
from comity.node.views import fact_formatting as words
from comity.node.views.request_data import DataSummary, data_read
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.decision_inputs.code_reviews import REVIEWED
from comity.protocol.serialization.toml_values import date_of
from comity.protocol.serialization.verified import VerifiedRecord

EARLIER_MAX: Final = 100
"""Earlier requests for an asset among which the last approval is looked for: three months of a nightly job."""


def code_lines(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> list[str]:
    """The authors and reviews of each output's code."""
    return words.by_asset([(code["asset"], _author_lines(code)) for code in code_of_intent(core, intent)])


def _author_lines(code: AssetCode) -> Iterator[str]:
    authors = words.row(map(words.subject, code["authors"]))
    by_agent = " The rules treat this code as written by an AI agent." if code["by_agent"] else ""
    yield (f"Written by {authors}." if authors else "Your node has no record of the author.") + by_agent
    reviews = [row for row in code["statements"] if (row["claim"], row["state"]) == (REVIEWED, "counts")]
    for review in reviews:
        who, day = words.subject(review["by"]), _day(review["at"])
        by_ci = (
            f"On {day}, the pipeline {who} reported that a review was recorded on its Git hosting service."
        )
        yield f"Reviewed by {who} on {day}." if review["kind"] == "person" else by_ci
    if not reviews:
        yield "Your node has no record of a valid review for this code."


def _day(seconds: int) -> str:
    return date_of(seconds)[:10]


def changes(
    core: CoalitionCore, governance: Governance, intent: VerifiedRecord[Intent], read: Sequence[DataSummary]
) -> list[str]:
    """The lines that compare a request with the last approved one for its first output."""
    asset, until = intent.body.classes[0].asset, (intent.header.at + 1, b"")
    earlier = core.store.asking(
        core.coalition, asset=asset, member=intent.member, before=until, limit=EARLIER_MAX
    )
    answered = (other for other in earlier if other != intent.id and core.store.about(other, "observation"))
    for old in filter(None, (core.holdings.get(other, Intent) for other in answered)):
        if old.header.realm != intent.header.realm:
            continue
        for approval in approvals_of(core, old):
            if not why_not_counted(core, approval, old, max(approval.header.at, old.header.at)):
                return _difference_lines(core, governance, old, approval, intent, read)
    if len(earlier) == EARLIER_MAX:
        return [f"None of the last {EARLIER_MAX} requests for {words.assets([asset])} were approved."]
    return [f"Your node has no record of an earlier valid approval for {words.assets([asset])}."]


def _difference_lines(
    core: CoalitionCore,
    governance: Governance,
    old: VerifiedRecord[Intent],
    approval: VerifiedRecord[Observation],
    new: VerifiedRecord[Intent],
    read: Sequence[DataSummary],
) -> list[str]:
    then, was, now = governance_at(core, approval.header.at) or governance, old.body, new.body
    a, b = _aspects(was, data_read(core, then, old)), _aspects(now, read)

    def differ(what: str, describe: Callable[[list[str]], str]) -> list[str]:
        new, gone = (
            [name for name in side[what] if name not in other[what]] for side, other in ((b, a), (a, b))
        )
        return [
            f"The request {when} {what} {describe(some)}."
            for when, some in (("now", new), ("no longer", gone))
            if some
        ]

    def columns(entries: list[str]) -> str:
        return words.columns(entry.partition(" ")[2] for entry in entries)

    def other(what: str) -> list[str]:
        return [f"The {what} are different."] if a[what] != b[what] else []

    differences = {
        "code": _code_changed(core, was, now),
        "output names": (differ("writes", words.assets) or other("partitions"))
        + differ("has an external effect for", words.assets),
        "columns": differ("requests the columns", columns)
        + differ("omits the column list for", words.assets),
        "purpose": [f"The purpose was previously {words.name(was.purpose)}."]
        if was.purpose != now.purpose
        else [],
        "inputs": differ("reads", words.assets) + differ("reads the columns", columns)
        or other("input versions"),
        "requester": [f"The requester was previously {words.subject(was.requester)}."]
        if was.requester != now.requester
        else [],
        "coalition rules": ["The coalition's rules have changed."]
        if then.epoch.body.policies != governance.epoch.body.policies
        else [],
    }
    same = words.row(what for what, lines in differences.items() if not lines)
    return [
        f"{words.subject(author_of(core, approval)['by'])} approved a request on {_day(approval.header.at)}.",
        *(line for lines in differences.values() for line in lines),
        *([f"Unchanged: {same}."] if same else []),
    ]


def _aspects(intent: Intent, read: Sequence[DataSummary]) -> dict[str, dict[str, None]]:
    """The sets in which two requests are compared, each in its order. A column has its asset before it."""
    groups = intent.classes
    aspects = {
        "writes": (group.asset for group in groups),
        "partitions": (f"{group.asset} {item.partition}" for group in groups for item in group.items),
        "has an external effect for": (group.asset for group in groups if group.external_effect),
        "requests the columns": (f"{group.asset} {name}" for group in groups for name in group.columns),
        "omits the column list for": (group.asset for group in groups if not group.columns),
        "reads": (data.asset for data in read if data.asset),
        "reads the columns": (f"{data.asset} {name}" for data in read for name, _ in data.columns if name),
        "input versions": map(
            bytes.hex, (*intent.inputs(), *(c.origin for g in groups for c in g.crossings))
        ),
    }
    return {what: dict.fromkeys(some) for what, some in aspects.items()}


def _code_changed(core: CoalitionCore, was: Intent, now: Intent) -> list[str]:
    """The files that differ. An intent without a source has only the digest of its whole project."""
    before = {group.asset: group.source for group in was.classes}
    pairs = {(before[new.asset], new.source): new.asset for new in now.classes if new.asset in before}
    diffs = [
        changes_between(core, asset, old, new) if old and new else None
        for (old, new), asset in pairs.items()
        if (old != new if old and new else was.code.digest != now.code.digest)
    ]
    known = [diff for diff in diffs if diff is not None]
    files = words.row(words.name(path) for e in known for path in (*e["changed"], *e["added"], *e["removed"]))
    has_more = len(known) < len(diffs) or any(diff["more"] for diff in known)
    if files:
        return [f"The code has changed in {files}{', and in other files' if has_more else ''}."]
    return ["The code has changed, but your node cannot compare the files."] if diffs else []
