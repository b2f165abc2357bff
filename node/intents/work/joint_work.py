"""The work on a step in a node with any number of coalitions: each one that has decided on an output records it.

All coalitions check a request before the first one writes. The first is one with partners if there is any, so the
bridge gets its ids and its sidecars. With one coalition these functions only pass a request on. If the node stops
between two stores, `comity.node.maintenance.twins` writes the missing records at its next start.

Spec: docs/spec/crossing.md section 4.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from comity.node.client.forms import (
    ActuationAnswer,
    ActuationForm,
    DiscardAnswer,
    DiscardForm,
    ReadAnswer,
    ReadForm,
    StartAnswer,
    StartForm,
)
from comity.node.client.problems import Refused, id_in_form
from comity.node.core.core import Core
from comity.node.core.crossed import crossed_by, together
from comity.node.facts.assets import asset_id, governs
from comity.node.intents.deciding import decisions
from comity.node.intents.deciding.filing import may_begin
from comity.node.intents.drafting.deciders import newest_version
from comity.node.intents.work import actuations, reads, sidecars, starts
from comity.protocol.errors import DecodeError
from comity.protocol.execution import Permit, Start
from comity.protocol.verified import AnyRecord


def _deciders(core: Core, intent: str, name: str) -> list[tuple[Core, bytes]]:
    """The intents of a step that have an asset among their outputs; the first intent if none has.

    Raises:
        Refused: `governance_missing`: a coalition of the step is not open, so it could not record the work.
    """
    found, asset = together(core, id_in_form(intent, "intent")), asset_id(core, name)
    if len(found) == 1:
        return found
    asked = [(each, i, each.holdings.get(i)) for each, i in found]
    if any(record is None for *_, record in asked):
        said = "a coalition that decides on this step is not open, or does not have its intent"
        raise Refused("governance_missing", said, 503, "comity node doctor")
    having = [
        (c, i) for c, i, record in asked if record and any(g.asset == asset for g in record.body.classes)
    ]
    return having or found[:1]


def start(core: Core, form: StartForm, since: int | None = None) -> StartAnswer:
    """Begin an output in all of its coalitions.

    Raises:
        Refused: as `starts.start`; nothing is begun then.
    """
    intent = id_in_form(form.intent, "intent")
    if len(together(core, intent)) == 1:
        return starts.start(core.coalitions.holder(intent, core), form, since)
    said = decisions.answer(core, intent)
    place = asset_id(core, form.asset), form.partition
    if all((each.asset, each.partition) != place for each in said.outputs):
        raise Refused("not_permitted", f"not every coalition that decides on {place[0]} has permitted it")
    deciders = _deciders(core, form.intent, form.asset)
    run = form.run or _common_run(deciders)
    forms = {each: replace(form, intent=i.hex(), run=run) for each, i in deciders}
    count = min(starts.count_ready(each, asked, since) for each, asked in forms.items())
    begun = [
        starts.start(c, replace(asked, also=asked.also[: count - 1]), since) for c, asked in forms.items()
    ]
    # The step goes on without the outputs that wait.
    decisions.withdraw_undecided(core, intent)
    return begun[0]


def _common_run(deciders: Sequence[tuple[Core, bytes]]) -> str:
    """The run that may begin under all intents of a step. After a crash, a later run may have filed some of them."""
    runs = [asked.body.run.run for each, i in deciders if (asked := each.holdings.get(i)) is not None]
    return next((run for run in runs if all(may_begin(*each, run) for each in deciders)), "")


def actuate(core: Core, form: ActuationForm, *, repeats: bool = False) -> ActuationAnswer:
    """Record versions in all of their coalitions.

    Raises:
        Refused: as `actuations.actuate`; nothing is recorded then.
    """
    (first, intent), *others = _deciders(core, form.intent, form.asset)
    versions = [replace(each, intent=intent.hex(), also=[]) for each in (form, *form.also)]
    if not others:
        return actuations.actuate(
            first, _in_one(versions) if intent.hex() != form.intent else form, repeats=repeats
        )
    twins: dict[Core, list[ActuationForm]] = {}
    for each, i in others:
        started = _starts(each, i, first, form)
        twins[each] = [replace(v, intent=i.hex(), start=_start_of(started, v.partition)) for v in versions]
    every = {first: versions, **twins}
    count = min(
        actuations.count_recordable(each, _in_one(listed), repeats=repeats) for each, listed in every.items()
    )
    said = actuations.actuate(first, _in_one(versions[:count]), repeats=repeats)
    for each, listed in twins.items():
        left = listed[: 1 + len(said.also)]
        while left:
            left = left[1 + len(actuations.actuate(each, _in_one(left), repeats=repeats).also) :]
    return said


def _in_one(versions: Sequence[ActuationForm]) -> ActuationForm:
    return replace(versions[0], also=list(versions[1:]))


def discard(core: Core, form: DiscardForm, *, repeats: bool = False) -> DiscardAnswer:
    """Record in all coalitions of an output that it was staged, and why it is not promoted.

    Raises:
        Refused: as `actuations.discard`; nothing is recorded then.
    """
    (first, intent), *others = _deciders(core, form.intent, form.asset)
    forms = {first: replace(form, intent=intent.hex())}
    for each, i in others:
        started = _start_of(_starts(each, i, first, form), form.partition)
        forms[each] = replace(form, intent=i.hex(), start=started)
    for each, asked in forms.items() if others else ():
        actuations.discard_records(each, asked, repeats=repeats)
    said = [actuations.discard(each, asked, repeats=repeats) for each, asked in forms.items()]
    return said[0]


def _starts(core: Core, intent: bytes, first: Core, form: ActuationForm | DiscardForm) -> list[AnyRecord]:
    """The starts of an asset under an intent, by the run that has the start of a form. The newest comes first."""
    named = first.holdings.get(id_in_form(form.start, "start"))
    if named is None or not isinstance(named.body, Start):
        raise Refused("start_unknown", "no such start of this intent", 404)
    permits = (each for each in core.holdings.about(intent) if isinstance(each.body, Permit))
    found = [
        each
        for permit in permits
        for each in core.holdings.under(permit.id)
        if isinstance(each.body, Start)
        and each.member == core.identity.member
        and (each.body.asset, each.body.run.run) == (named.body.asset, named.body.run.run)
    ]
    return sorted(found, key=lambda each: (each.header.at, each.body.attempt), reverse=True)


def _start_of(started: Sequence[AnyRecord], partition: str) -> str:
    """The id of the newest start of a partition; an id that no record has if there is none."""
    return next((each.id for each in started if each.body.covers(partition)), bytes(32)).hex()


def read(core: Core, form: ReadForm) -> ReadAnswer:
    """Whether the bytes of an input may be used: every coalition that has a record of the version has to admit them.

    Raises:
        Refused: as `reads.read`.
    """
    if not core.coalitions.are_several:
        return reads.read(core, form)
    asset = asset_id(core, form.asset)
    # `reads.read` says what is wrong with a sidecar.
    with suppress(DecodeError):
        sidecars.admit_sidecar(core, form.sidecar)
    wanted = _decided_on(core, form, asset) if form.intent else {}
    if not wanted and not form.intent:
        version = newest_version(core.coalitions, asset, form.partition, reads.read_in(core, form))
        wanted = {each: made.id for each, made in version.records.items()} if version is not None else {}
    covering = [each for each in core.coalitions.present() if governs(each, asset)]
    if not wanted:
        first = (
            together(core, id_in_form(form.intent, "intent"))[0][0] if form.intent else (*covering, core)[0]
        )
        return reads.read(first, form)
    said = [reads.read(each, form, wanted[each]) for each in sorted(wanted, key=lambda each: each.is_alone)]
    unrecorded = [each.name for each in covering if each not in wanted]
    return next((each for each in said if not each.admitted), replace(said[0], unrecorded_in=unrecorded))


def _decided_on(core: Core, form: ReadForm, asset: str) -> dict[Core, bytes]:
    """The version of an input that the intents of a step rest on, in each coalition that has its record."""
    wanted: dict[Core, bytes] = {}
    for each, intent in together(core, id_in_form(form.intent, "intent")):
        asked = each.holdings.get(intent)
        own = reads.read_by(each, asked.body, asset, form.partition) if asked is not None else None
        wanted |= {each: own} if own is not None else {}
        for slot in (slot for slots in crossed_by(each, intent).values() for slot in slots):
            if slot[1:3] == (asset, form.partition):
                wanted = {holder: made.id for holder, made in core.coalitions.versions_in(slot)} | wanted
    return wanted
