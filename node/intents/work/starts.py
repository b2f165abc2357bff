"""Begins the work on outputs, in each coalition that has decided on them. The starts are on disk before the work.

All coalitions check a request before the first one writes. The bridge gets the ids of the first.

Spec: docs/spec/execution.md section 11, and docs/spec/crossing.md section 4.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.judgement.claims import permitted_items
from comity.node.clearance.clearing import Cleared, clear
from comity.node.clearance.request import HeldPermit, Request
from comity.node.client.forms import STARTED_TOGETHER_MAX, StartAnswer, StartForm
from comity.node.client.problems import Refused, id_in_form
from comity.node.core.core import Core
from comity.node.core.crossed import together
from comity.node.core.heads import standing
from comity.node.facts.assets import asset_id
from comity.node.facts.permit_use import (
    promoted_partitions,
    require_free_slot,
)
from comity.node.intents.deciding import decisions
from comity.node.intents.deciding.filing import begun_by_others, may_begin
from comity.node.intents.drafting.drafts import RUN_CHARS
from comity.node.intents.work.copies import require_store_with_copies
from comity.node.store.head_names import filed_as
from comity.protocol.editions import Edition
from comity.protocol.envelope import SignedRecord
from comity.protocol.execution import Actuation, Intent, Permit, RunReference, Start
from comity.protocol.verified import AnyRecord, VerifiedRecord, only
from comity.protocol.ways import APART


@dataclass(frozen=True)
class _Beginning:
    """The values that outputs share when they begin together.

    `about` maps each partition of the asset to its starts and actuations under the permit. `since` is as in `start`.
    """

    core: Core
    permit: VerifiedRecord[Permit]
    intent: VerifiedRecord[Intent]
    asset: str
    run: RunReference
    now: int
    about: dict[str, list[AnyRecord]]
    since: int | None

    @cached_property
    def cleared(self) -> Cleared[Literal["start"]]:
        """Raises: NotCleared: no new work may begin."""
        return clear(Request("start", self.core, permits=[HeldPermit(self.core, self.intent, self.permit)]))


def start(core: Core, form: StartForm, since: int | None = None) -> StartAnswer:
    """Begin an output under its permit, and further partitions of it. The start records are on disk when this returns.

    Further partitions begin in their order, up to the first that cannot. If that partition is asked for by itself, it
    is refused with its reason.

    Args:
        since: if the request may have been answered before, the time from which on. The starts of that answer are the
            answer again.

    Raises:
        Refused: `not_permitted`, `permit_expired`, `permit_used`, `permit_of_another_run`, `slot_taken`,
            `adverse_held`, `voted_twice`, `attempts_used`, `store_without_copies`; nothing is begun then.
    """
    linked, asset = together(core, id_in_form(form.intent, "intent")), asset_id(core, form.asset)
    decisions.require_permitted(linked, (asset, form.partition))
    deciders = decisions.deciders_of(linked, asset)
    run = form.run or _common_run(deciders)
    checked = {
        each: _checked(each, replace(form, intent=own.hex(), run=run), since) for each, own in deciders
    }
    for each, (beginning, _) in () if form.copies else checked.items():
        require_store_with_copies(each, beginning.intent.body, beginning.permit.body, asset, form.partition)
    count = min(len(ready) for _, ready in checked.values())
    begun = [_written(each, beginning, ready[:count]) for each, (beginning, ready) in checked.items()]
    # The step goes on without the outputs that wait.
    decisions.withdraw_undecided(linked)
    return begun[0]


def start_twin(core: Core, form: StartForm) -> None:
    """Begin in one coalition the outputs that another one has begun.

    Raises:
        Refused: as `start`.
    """
    _written(core, *_checked(core, form, None))


def _common_run(deciders: decisions.Linked) -> str:
    """The run that may begin under all intents of a step. After a crash, a later run may have filed some of them."""
    runs = [
        asked.body.run.run for each, own in deciders if (asked := each.holdings.get(own, Intent)) is not None
    ]
    return next((run for run in runs if all(may_begin(*each, run) for each in deciders)), "")


def _written(core: Core, beginning: _Beginning, ready: Sequence[_Ready]) -> StartAnswer:
    answers: list[StartAnswer] = []
    written: list[SignedRecord] = []
    with core.store.batch(durable=True):
        try:
            for group in _neighbours(core, beginning, ready):
                answers += _begun(core, beginning, group, written)
        except Refused:
            if not answers:
                raise
        core.admit(written, own=True)
    first, *also = answers
    return replace(first, also=also)


def _checked(core: Core, form: StartForm, since: int | None) -> tuple[_Beginning, list[_Ready]]:
    if len(form.also) > STARTED_TOGETHER_MAX:
        raise Refused("form_invalid", f"also: more than {STARTED_TOGETHER_MAX} partitions", 422)
    beginning = _beginning(core, form, since)
    ready = [_ready(core, form, beginning, form.partition)]
    with contextlib.suppress(Refused):
        for partition in form.also:
            ready.append(_ready(core, form, beginning, partition))  # noqa: PERF401  # a refusal leaves those before it
    return beginning, ready


@dataclass(frozen=True, slots=True)
class _Ready:
    """A partition that may begin, with its next attempt. `basis` is its clearance, or its start's id."""

    partition: str
    put_back: str
    attempt: int
    basis: Cleared[Literal["start"]] | bytes


def _beginning(core: Core, form: StartForm, since: int | None) -> _Beginning:
    """Check what is the same for every output of a permit."""
    intent_id, asset = id_in_form(form.intent, "intent"), asset_id(core, form.asset)
    pursuit = core.requester.pursuit(intent_id)
    if pursuit is None:
        raise Refused("not_found", f"no intent {intent_id.hex()[:16]} of this node", 404)
    permit, intent, now = pursuit.standing_permit, pursuit.intent, core.clock.now()
    if permit is None:
        raise Refused("not_permitted", f"the intent's state is {pursuit.standing}")
    _require_listed(intent.body, permit.body, asset, form.partition)
    about = core.holdings.under(permit.id)
    run = msgspec.structs.replace(intent.body.run, run=form.run[:RUN_CHARS] or intent.body.run.run)
    by_partition: defaultdict[str, list[AnyRecord]] = defaultdict(list)
    beginning = _Beginning(core, permit, intent, asset, run, now, by_partition, since)
    if since is None:
        _ = beginning.cleared
    else:
        clear(Request("finish", core, permits=[HeldPermit(core, intent, permit)]))
    if form.partition in promoted_partitions(about, permit.id, asset):
        raise Refused("permit_used", "something was written under this permit already")
    if not may_begin(core, intent_id, run.run):
        raise Refused(
            "permit_of_another_run",
            f"the permit is for run {intent.body.run.run}, and run {run.run} has not asked for the same",
            hint="submit the step: a run that asks is given this intent or one of its own",
        )
    if begun_by_others(about, permit.id, {run.run, *form.resumes}):
        raise Refused(
            "permit_of_another_run",
            "another run has begun the work under this permit",
            hint="submit the step again: this run is given an intent of its own",
        )
    for record in about:
        if isinstance(record.body, Start) and record.body.asset == asset:
            for partition in filter(record.body.covers, {form.partition, *form.also}):
                by_partition[partition].append(record)
        elif isinstance(record.body, Actuation) and record.body.asset == asset:
            by_partition[record.body.partition].append(record)
    return beginning


def _require_listed(intent: Intent, permit: Permit, asset: str, partition: str) -> None:
    if not any(permitted_items(intent, permit, asset, partition)):
        raise Refused("not_permitted", f"the permit says nothing of {asset} {partition}".rstrip())


def _ready(core: Core, form: StartForm, beginning: _Beginning, partition: str) -> _Ready:
    """Check that one partition may begin.

    Raises:
        Refused: as `start`.
    """
    permit, intent, asset = beginning.permit, beginning.intent, beginning.asset
    about = beginning.about.get(partition, [])
    _require_listed(intent.body, permit.body, asset, partition)
    if partition in promoted_partitions(about, permit.id, asset):
        raise Refused("permit_used", "something was written under this permit already")
    require_free_slot(core, intent, asset, partition)
    back = _to_put_back(core, asset, partition, intent.header.realm)
    begun = only(Start, about)
    open_one = _open_start(about, begun, beginning.run.run)
    answered = beginning.since is not None and open_one is not None and open_one.header.at >= beginning.since
    if open_one is not None and (form.goes_on or answered):
        return _Ready(partition, back, open_one.body.attempt, open_one.id)
    cleared = beginning.cleared
    taken = {started.body.attempt for started in begun}
    attempts = range(1, intent.body.attempts_max + 1)
    attempt = next((number for number in attempts if number not in taken), attempts.stop)
    return _Ready(partition, back, attempt, cleared)


def _neighbours(core: Core, beginning: _Beginning, ready: Sequence[_Ready]) -> Iterator[list[_Ready]]:
    """Divide partitions into groups that one start covers: neighbours in the intent, with the same attempt."""
    classes = beginning.intent.body.classes
    listed = sorted(
        {item.partition for each in classes if each.asset == beginning.asset for item in each.items}
    )
    places = {partition: place for place, partition in enumerate(listed)}
    group = [ready[0]]
    for each in ready[1:]:
        before = group[-1]
        if (
            core.holdings.edition is Edition.FIRST
            or isinstance(each.basis, bytes)
            or (before.basis, before.attempt) != (each.basis, each.attempt)
            or places[before.partition] + 1 != places[each.partition]
        ):
            yield group
            group = []
        group.append(each)
    yield group


def _begun(
    core: Core, beginning: _Beginning, group: Sequence[_Ready], written: list[SignedRecord]
) -> list[StartAnswer]:
    """Begin a group of partitions with one start, and add its record, if it is new, to those that are `written`.

    Raises:
        Refused: `attempts_used`.
    """
    first, *others = group
    if isinstance(first.basis, bytes):
        return [StartAnswer(first.basis.hex(), first.attempt, first.put_back)]
    ((_, intent, permit),) = first.basis.request.permits
    for attempt in range(first.attempt, intent.body.attempts_max + 1):
        body = Start(
            salt=NO_SALT,
            intent=intent.id,
            permit=permit.id,
            asset=beginning.asset,
            partition=first.partition,
            last=others[-1].partition if others else "",
            attempt=attempt,
            run=beginning.run,
        )
        record = core.identity.author.write("start", body, beginning.now, subject=(permit.id,))
        also = [each.partition for each in others]
        kept = core.store.start_once(permit.id, beginning.asset, first.partition, attempt, record, also)
        if kept.id == record.id:
            written.append(record)
            return [StartAnswer(record.id.hex(), attempt, each.put_back) for each in group]
        if others:
            # The store has a start of one of them that is not in memory.
            return [answer for each in group for answer in _begun(core, beginning, [each], written)]
    raise Refused("attempts_used", f"all {intent.body.attempts_max} attempts of this intent are used")


def _to_put_back(core: Core, asset: str, partition: str, realm: str) -> str:
    """The digest (hex) of the version that stands in a slot after a newer one was rolled back; otherwise empty."""
    newest = core.store.heads(filed_as(asset, realm), partition, coalition=core.coalition)
    stands = standing(core.holdings, newest[0]) if newest else None
    if stands is None or stands.actuation == newest[0].actuation or realm in APART:
        return ""
    made = core.holdings.get(stands.actuation, Actuation)
    return made.body.content.digest.hex() if made is not None else ""


def _open_start(
    about: Iterable[AnyRecord], begun: Iterable[VerifiedRecord[Start]], run: str
) -> VerifiedRecord[Start] | None:
    """The newest attempt of a run, if its result was neither promoted nor discarded yet."""
    newest = max(
        (started for started in begun if started.body.run.run == run),
        key=lambda started: started.body.attempt,
        default=None,
    )
    if newest is None:
        return None
    done = any(isinstance(r.body, Actuation) and r.body.start == newest.id for r in about)
    return None if done else newest
