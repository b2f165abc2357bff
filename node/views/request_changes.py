"""The code of a request, and the differences between the request and the last one that somebody approved."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final, TypeVar

from comity.attestation.judgement.case import Governance
from comity.node.client.code_forms import AssetCode
from comity.node.core.core import Core
from comity.node.facts.code import changes_between, code_of_intent
from comity.node.facts.entitlements import approvals_of, author_of, why_not_counted
from comity.node.facts.standings import governance_at
from comity.node.views import request_words as words
from comity.node.views.request_data import Data, data_read
from comity.protocol.execution import Intent, Observation
from comity.protocol.reviews import REVIEWED
from comity.protocol.toml_values import date_of
from comity.protocol.verified import VerifiedRecord

T = TypeVar("T")

EARLIER_MAX: Final = 100
"""Earlier requests for an asset among which the last approval is looked for: three months of a nightly job."""


def code_lines(core: Core, intent: VerifiedRecord[Intent]) -> list[str]:
    """The authors and reviews of each output's code."""
    return words.by_asset([(each["asset"], _of_code(each)) for each in code_of_intent(core, intent)])


def _of_code(code: AssetCode) -> Iterator[str]:
    authors = words.row(map(words.subject, code["authors"]))
    yield (f"Written by {authors}." if authors else "No author has signed it.") + (
        " It counts as written by an agent." * code["by_agent"]
    )
    reviews = [each for each in code["statements"] if (each["claim"], each["state"]) == (REVIEWED, "counts")]
    for each in reviews:
        by = (
            "Reviewed by {}"
            if each["kind"] == "person"
            else "Reviewed in a forge, as the pipeline {} reports"
        )
        yield f"{by.format(words.subject(each['by']))}, on {_day(each['at'])}."
    if not reviews:
        yield "Your node knows no review that counts for this code."


def _day(seconds: int) -> str:
    return date_of(seconds)[:10]


def changes(
    core: Core, governance: Governance, intent: VerifiedRecord[Intent], read: Sequence[Data]
) -> list[str]:
    """The lines that compare a request with the last approved one for its first output."""
    asset, until = intent.body.classes[0].asset, (intent.header.at + 1, b"")
    earlier = core.store.asking(
        core.coalition, asset=asset, member=intent.member, before=until, limit=EARLIER_MAX
    )
    for each in earlier:
        old = (
            core.holdings.get(each, Intent)
            if each != intent.id and core.store.about(each, "observation")
            else None
        )
        if old is None or old.header.realm != intent.header.realm:
            continue
        for approval in approvals_of(core, old):
            if not why_not_counted(core, approval, old, max(approval.header.at, old.header.at)):
                return _compared(core, governance, old, approval, intent, read)
    if len(earlier) == EARLIER_MAX:
        return [f"None of the last {EARLIER_MAX} requests for {words.assets([asset])} has an approval."]
    return [f"This is the first: your node knows no earlier approval for {words.assets([asset])}."]


def _compared(
    core: Core,
    governance: Governance,
    old: VerifiedRecord[Intent],
    approval: VerifiedRecord[Observation],
    new: VerifiedRecord[Intent],
    read: Sequence[Data],
) -> list[str]:
    then, was, now = governance_at(core, approval.header.at) or governance, old.body, new.body
    before = data_read(core, then, old)

    def versions(intent: Intent) -> set[bytes]:
        return {*intent.inputs(), *(each.origin for group in intent.classes for each in group.crossings)}

    def written(intent: Intent) -> dict[tuple[str, str], None]:
        return {(group.asset, name): None for group in intent.classes for name in group.columns or ("",)}

    def columns(found: Iterable[tuple[str, str]]) -> str:
        return words.row(
            [words.columns(name for _, name in found if name)] + ["unnamed ones" for _, n in found if not n]
        )

    def effects(intent: Intent) -> set[str]:
        return {group.asset for group in intent.classes if group.external_effect}

    inputs = _differ(
        "reads", [e.asset for e in before if e.asset], [e.asset for e in read if e.asset], words.assets
    )
    inputs += _differ(
        "reads the columns",
        *([n for e in x for n, _ in e.columns if n] for x in (before, read)),
        words.columns,
    )
    found = {
        "code": _code_changed(core, was, now),
        "outputs": _differ("writes", *([g.asset for g in e.classes] for e in (was, now)), words.assets)
        + _differ("has an effect outside for", effects(was), effects(now), words.assets),
        "columns": _differ("writes the columns", written(was), written(now), columns),
        "purpose": [f"The purpose was {words.name(was.purpose)}."] * (was.purpose != now.purpose),
        "inputs": inputs or ["It reads other versions of the data."] * (versions(was) != versions(now)),
        "requester": [f"The requester was {words.subject(was.requester)}."]
        * (was.requester != now.requester),
        "coalition's rules": ["The coalition's rules have changed."]
        * (then.epoch.body.policies != governance.epoch.body.policies),
    }
    same = words.row(what for what, lines in found.items() if not lines)
    return [
        f"{words.subject(author_of(core, approval)['by'])} approved a request on {_day(approval.header.at)}.",
        *(line for lines in found.values() for line in lines),
        *[f"Unchanged: {same}."] * bool(same),
    ]


def _code_changed(core: Core, was: Intent, now: Intent) -> list[str]:
    """The files that differ. An intent without a source has only the digest of its whole project."""
    before = {group.asset: group.source for group in was.classes}
    pairs = {(before[each.asset], each.source): each.asset for each in now.classes if each.asset in before}
    found = [
        changes_between(core, asset, old, new) if old and new else None
        for (old, new), asset in pairs.items()
        if (old != new if old and new else was.code.digest != now.code.digest)
    ]
    known = [each for each in found if each is not None]
    files = words.row(words.name(path) for e in known for path in (*e["changed"], *e["added"], *e["removed"]))
    more = ", and in further files" * (len(known) < len(found) or any(each["more"] for each in known))
    said = (
        f"The code has changed in {files}{more}."
        if files
        else "The code has changed. Your node cannot compare the files."
    )
    return [said] * bool(found)


def _differ(what: str, was: Collection[T], now: Collection[T], said: Callable[[list[T]], str]) -> list[str]:
    before, after = set(was), set(now)
    added, gone = [each for each in now if each not in before], [each for each in was if each not in after]
    return [
        f"{begin}: it {what} {said(some)}." for begin, some in (("New", added), ("No longer", gone)) if some
    ]
