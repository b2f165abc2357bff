"""Steps in a node with any number of coalitions: each one that decides gets an intent, and the step gets the meet.

An output is permitted if all of its deciders permit it. The answer names the first intent, or the one that waits or
was refused. With one coalition these functions only pass the step on to `filing`.

Spec: docs/spec/crossing.md section 3. Section 4 lists the points at which a crash can fall between two stores.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias, TypeVar

import msgspec

from comity.attestation.judgement.case import Fault
from comity.attestation.judgement.judge import judge
from comity.attestation.machines.pursuit import UNDECIDED, Pursuit
from comity.attestation.machines.requester_events import Narrowed
from comity.node.client.forms import PermittedOutput, SlotForm, StepAnswer, StepForm, StepOutcome, TermForm
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.core.crossed import crossed_by, state_of, together
from comity.node.facts import answers
from comity.node.intents.deciding import filing
from comity.node.intents.drafting.authorities import Defaults, defaults_in, realm_foreseen
from comity.node.intents.drafting.border import shares_of
from comity.node.intents.drafting.deciders import divided, newest_version
from comity.node.intents.drafting.drafts import case_of, is_governed, is_observed, missing_inputs
from comity.node.intents.drafting.lists import with_lists
from comity.node.intents.drafting.shares import Share
from comity.node.intents.drafting.unconfirmed_lists import require_lists_of_step
from comity.node.intents.drafting.ways import Chosen, draft_least_harmful, way_for_all
from comity.node.messages.terms import cause_form
from comity.protocol.column_classes import KEY_BYTES, WITHOUT_CLASS
from comity.protocol.execution import Claim, ItemClass
from comity.protocol.identifiers import sha256
from comity.protocol.outcome import (
    Cause,
    Extent,
    Obligation,
    Outcome,
    full_extent,
    indices_of,
    meet,
    ranges_of,
    union,
)
from comity.protocol.spelling import column_as_written
from comity.protocol.ways import realm_of

T = TypeVar("T")
Place: TypeAlias = tuple[str, str]
"""An asset and a partition."""

PATIENCE_S: Final = 15
"""How long permitted outputs wait for others whose coalition has no quorum in reach. A node restarts in less."""
_VOTES: Final = ("refuse", "defer", "restrict", "execute")


@dataclass(frozen=True, slots=True)
class Part:
    """The draft of a step for one coalition."""

    core: Core
    form: StepForm
    chosen: Chosen


def is_under_observation(core: Core, form: StepForm) -> bool:
    """Whether a step runs as before: no coalition that governs it enforces its policy on it."""
    if not core.coalitions.are_several:
        return is_observed(core, form)
    if not core.observed().patterns:
        return False
    governing = [each for each in core.coalitions.present() if is_governed(each, form)]
    return all(is_observed(each, form) for each in governing or [core])


def shares(
    cores: Sequence[Core], form: StepForm, defaults: Defaults, realm: str = ""
) -> Mapping[Core, StepForm]:
    """The share of a step for each coalition that decides on it. Empty if there is nothing to decide.

    Raises:
        Refused: as `divided` and `shares_of`.
    """
    first = cores[0]
    if len(cores) == 1:
        return {first: form} if is_governed(first, form) and form.outputs else {}
    step = divided(cores, form, realm or realm_foreseen(first, form.credential, form.ticket))
    return shares_of(step, defaults) if step.deciders else {}


def drafted(core: Core, form: StepForm, defaults: Defaults) -> list[Part]:
    """The drafts of a step, in the same way for all of its coalitions. Empty if there is nothing to decide.

    Raises:
        Refused: as `shares` and `draft`; `way_not_possible`, `realm_mixed`.
    """
    cores = list(core.coalitions)
    forms: Mapping[Core, StepForm] = {} if is_under_observation(core, form) else shares(cores, form, defaults)
    way = way_for_all(forms, defaults) if len(forms) > 1 else None
    if way is not None:
        realm = realm_of(way)
        forms = shares(cores, form, defaults, realm) if realm else forms
        forms = {c: replace(each, way=way) if isinstance(each, Share) else each for c, each in forms.items()}
    parts = [
        Part(c, each, draft_least_harmful(c, each, defaults_in(c, defaults))) for c, each in forms.items()
    ]
    if len(parts) <= 1:
        return parts
    realms = {f"{part.chosen.draft.intent.header.realm} in {part.core.name}" for part in parts}
    if len({part.chosen.draft.intent.header.realm for part in parts}) > 1:
        said = f"the credentials of the step are for different realms: {', '.join(sorted(realms))}"
        raise Refused("realm_mixed", said, 409, "`comity credential list` shows them")
    # An intent is found again only by a step that is equal in all of its coalitions.
    equal = sha256(b"".join(part.chosen.draft.dedup for part in parts))
    drafts = (replace(part.chosen.draft, dedup=equal, dedup_before=equal) for part in parts)
    return [replace(p, chosen=replace(p.chosen, draft=each)) for p, each in zip(parts, drafts, strict=True)]


def submit(core: Core, form: StepForm, defaults: Defaults) -> StepAnswer:
    """File the intents of a step, or find those that it resumes. If one cannot be drafted, none is filed.

    Raises:
        Refused: as `drafted`; `restore_unconfirmed`.
    """
    form = with_lists(core, form)
    if core.restored.unconfirmed() is not None and not is_under_observation(core, form):
        require_lists_of_step(core, form, _obligations_foreseen(core, form, defaults))
    if not core.coalitions.are_several:
        return filing.submit(core, form, defaults)
    parts = drafted(core, form, defaults)
    if not parts:
        said = [
            filing.submit(each, replace(form, outputs=[]), defaults) for each in core.coalitions.present()
        ]
        verified = sorted({name for each in said for name in each.governed_inputs or ()})
        is_read = not form.outputs and not is_under_observation(core, form)
        first = next((each for each in said if each.governed_inputs), said[0])
        return replace(first, governed_inputs=verified) if is_read else answers.UNGOVERNED
    filed = _filed(parts)
    # Asks are limited. So a permit that has lapsed is not asked for again while another coalition defers.
    if not any(pursuit.is_waiting() for _, pursuit in _pursuits(*filed[0])):
        for each, intent in filed:
            filing.ask_if_lapsed(each, intent, form.context)
    return answer(*filed[0])


def _obligations_foreseen(core: Core, form: StepForm, defaults: Defaults) -> Iterator[Obligation]:
    """The obligations that this organization's own votes on a step would have now."""
    for part in drafted(core, form, defaults):
        judged = judge(case_of(part.core, part.chosen.draft))
        for each in () if isinstance(judged, Fault) else judged.classes:
            yield from each.outcome.obligations


def _filed(parts: Sequence[Part]) -> list[tuple[Core, bytes]]:
    """File the intents of a step, each with the ids of all. Without these it would count as decided alone."""
    known = [(part, filing.resumable(part.core, part.chosen.draft, part.form)) for part in parts]
    ids = [resumed or part.chosen.draft.intent.id for part, resumed in known]
    # New intents come first, so that a crash leaves no resumed intent with a link to nothing.
    for part, resumed in sorted(known, key=lambda each: each[1] is not None):
        filing.file_step(part.core, part.form, part.chosen, resumed, ids if len(ids) > 1 else ())
    return [(part.core, intent) for part, intent in zip(parts, ids, strict=True)]


def _pursuits(core: Core, intent: bytes) -> list[tuple[Core, Pursuit]]:
    found = [(each, each.requester.pursuit(i)) for each, i in together(core, intent)]
    if any(pursuit is None for _, pursuit in found):
        raise Refused("not_found", f"this node has no intent {intent.hex()[:16]}", 404)
    return [(each, pursuit) for each, pursuit in found if pursuit is not None]


def withdraw_undecided(core: Core, intent: bytes) -> None:
    """Withdraw the intents of a step that are undecided, so that nobody is asked to approve them."""
    for each, i in together(core, intent):
        pursuit = each.requester.pursuit(i)
        if pursuit is not None and pursuit.standing in UNDECIDED:
            filing.withdraw(each, i)


def lacking_inputs(
    core: Core, slots: Iterable[Place], realm: str, kept: frozenset[str] | None = None
) -> list[Place]:
    """The slots that a step waits for, as in `versions_read`: a coalition lacks them, and they cannot cross into it."""
    slots = list(slots)
    if not core.coalitions.are_several:
        return missing_inputs(core, slots, realm, kept)
    lacking: dict[Place, None] = {}
    for each in core.coalitions.present():
        for asset, partition in missing_inputs(each, slots, realm, kept):
            version = newest_version(core.coalitions, asset, partition, realm)
            is_others = each.holdings.epoch.writer_of(asset) not in (None, each.identity.member)
            if version is None or each in version.records or is_others:
                lacking[asset, partition] = None
    return list(lacking)


# The answer


def answer(core: Core, intent: bytes, *, by_asset: bool = False) -> StepAnswer:
    """The answer to a step, from the standing of all of its intents. Their permits are narrowed to that answer.

    Raises:
        Refused: this node has no such intent.
    """
    if not core.coalitions.are_several:
        return answers.answer(core, intent, by_asset=by_asset)
    pursuits = _pursuits(core, intent)
    is_joint = len(pursuits) > 1
    said = [answers.answer(each, p.intent.id, by_asset=by_asset or is_joint) for each, p in pursuits]
    made = {group.asset for _, pursuit in pursuits for group in pursuit.intent.body.classes}
    crossed = {
        slot[1] for c, p in pursuits for slots in state_of(c, p.intent.id).crossed.values() for slot in slots
    }
    verified = sorted({name for each in said for name in each.governed_inputs or ()} | (crossed - made))
    if not is_joint:
        return replace(said[0], governed_inputs=verified)
    asked = [_places(pursuit.intent.body.classes) for _, pursuit in pursuits]
    permitted, waiting = _met(pursuits, asked, said)
    outcome = _outcome(
        pursuits, said, permitted, waiting, is_whole=len(permitted) == len(set[Place]().union(*asked))
    )
    goes_on = outcome in ("execute", "restrict")
    if goes_on:
        _narrow(pursuits, permitted)
    elif outcome == "refuse":
        withdraw_undecided(core, intent)
    permits = [pursuit.permit for _, pursuit in pursuits if pursuit.permit is not None and goes_on]
    return replace(
        said[0],
        intent=said[0].intent if goes_on else _leading(said, outcome)[0].intent,
        outcome=outcome,
        outputs=list(permitted.values()) if goes_on else [],
        permit=permits[0].id.hex() if permits else "",
        expires=min((permit.body.expires for permit in permits), default=0),
        causes=_causes(said, outcome),
        needs=distinct(need for each in said for need in each.needs) if outcome in ("defer", "held") else [],
        votes=_votes(said),
        governed_inputs=verified,
        left_waiting=[SlotForm(*place) for place in sorted(waiting)] if goes_on else [],
        left_out=[out for each in said for out in each.left_out]
        if by_asset or outcome not in UNSETTLED
        else [],
        attest=not goes_on and any(each.attest for each in said),
        records_unbound=all(each.records_unbound for each in said),
    )


UNSETTLED: Final = ("defer", "held")


def _places(classes: Iterable[ItemClass]) -> frozenset[Place]:
    return frozenset((group.asset, item.partition) for group in classes for item in group.items)


def _met(
    pursuits: Sequence[tuple[Core, Pursuit]], asked: Sequence[frozenset[Place]], said: Sequence[StepAnswer]
) -> tuple[dict[Place, PermittedOutput], set[Place]]:
    """The outputs that all of their deciders permit, and those that none of them has refused."""
    permitted = met_outputs(asked, [each.outputs for each in said])
    waiting = set[Place]().union(*asked) - permitted.keys()
    for places, each in zip(asked, said, strict=True):
        if each.outcome not in UNSETTLED:
            waiting -= (
                places
                - {(out.asset, out.partition) for out in each.outputs}
                - {(out.asset, out.partition) for out in each.left_waiting}
            )
    # The columns that two coalitions permit may have nothing in common.
    waiting &= {(out.asset, out.partition) for each in said for out in each.left_waiting}.union(
        *(places for places, each in zip(asked, said, strict=True) if each.outcome in UNSETTLED)
    )
    # A coalition cannot know that an output is not made which only another one decides on.
    parents = _parents(pursuits)
    while orphans := {
        asset for asset, _ in permitted if not parents[asset].issubset(name for name, _ in permitted)
    }:
        waits = {asset for asset, _ in waiting}
        waiting |= {place for place in permitted if place[0] in orphans and parents[place[0]] & waits}
        permitted = {place: output for place, output in permitted.items() if place[0] not in orphans}
    return permitted, waiting


def _parents(pursuits: Sequence[tuple[Core, Pursuit]]) -> dict[str, set[str]]:
    """The outputs of a step that each of its outputs is made from."""
    groups = [(core, p.intent, group) for core, p in pursuits for group in p.intent.body.classes]
    made = {(group.asset, item.partition, item.generation) for *_, group in groups for item in group.items}
    crossed = {core: crossed_by(core, pursuit.intent.id) for core, pursuit in pursuits}
    parents: dict[str, set[str]] = {}
    for core, intent, group in groups:
        slots = (slot for each in group.crossings for slot in crossed[core].get(each.origin, ()))
        found = parents.setdefault(group.asset, set())
        found.update(intent.body.classes[i].asset for i in group.parents)
        found.update(slot[1] for slot in slots if slot[1:] in made)
    return parents


def _outcome(
    pursuits: Sequence[tuple[Core, Pursuit]],
    said: Sequence[StepAnswer],
    permitted: Mapping[Place, PermittedOutput],
    waiting: set[Place],
    *,
    is_whole: bool,
) -> StepOutcome:
    unsettled: list[StepOutcome] = [each.outcome for each in said if each.outcome in UNSETTLED]
    may_come = any(
        p.standing == "asking"
        or (p.standing == "held" and core.clock.now() < p.intent.header.at + PATIENCE_S)
        for core, p in pursuits
    )
    if waiting and unsettled and (may_come or not permitted or pursuits[0][1].together):
        return "held" if "held" in unsettled else "defer"
    if not permitted:
        return "refuse"
    return (
        "execute" if is_whole and all(each.mode == "execute" for each in permitted.values()) else "restrict"
    )


def _leading(said: Sequence[StepAnswer], outcome: StepOutcome) -> Sequence[StepAnswer]:
    """The answers that have led to an outcome. Those that the node has only withdrawn come last."""
    leading = [each for each in said if (each.outcome in UNSETTLED) == (outcome in UNSETTLED)]
    if outcome == "refuse":
        leading = [each for each in said if each.outcome == "refuse"] or leading
    return sorted(leading, key=lambda each: answers.WITHDRAWN in each.causes) or said


def _causes(said: Sequence[StepAnswer], outcome: StepOutcome) -> list[TermForm]:
    """The causes of the coalitions whose answers have led to an outcome."""
    causes = distinct(cause for each in _leading(said, outcome) for cause in each.causes)
    # The node itself withdraws the other intents of a step that is refused, or that goes on without them.
    causes = [cause for cause in causes if cause != answers.WITHDRAWN] or (
        causes if outcome == "refuse" else []
    )
    is_empty = outcome == "refuse" and all(each.outcome != "refuse" for each in said)
    return [*causes, cause_form(Cause(code="extent_empty"))] if is_empty else causes


def _votes(said: Sequence[StepAnswer]) -> dict[str, str]:
    """For each member its lowest vote in any coalition. No vote is lower than each."""
    votes: dict[str, list[str]] = {}
    for member, vote in (each for answered in said for each in answered.votes.items()):
        votes.setdefault(member, []).append(vote)
    return {
        m: min(votes[m], key=lambda vote: _VOTES.index(vote) if vote in _VOTES else -1) for m in sorted(votes)
    }


def distinct(terms: Iterable[T]) -> list[T]:
    """Forms in their order, each once."""
    return list({msgspec.json.encode(term): term for term in terms}.values())


def met_outputs(
    asked: Sequence[frozenset[Place]], outputs: Sequence[Iterable[PermittedOutput]]
) -> dict[Place, PermittedOutput]:
    """The outputs that all coalitions permit, from the places that each decides on and the outputs that it permits."""
    given = [{(each.asset, each.partition): each for each in listed} for listed in outputs]
    met: dict[Place, PermittedOutput] = {}
    known: dict[tuple[int, ...], PermittedOutput | None] = {}
    for place in dict.fromkeys(place for each in given for place in each):
        some = [each[place] for each in given if place in each]
        if len(some) == sum(place in places for places in asked):
            # The items of one claim share their list of columns, and there may be thousands of each.
            claims = tuple(id(each.columns) for each in some)
            if claims not in known:
                known[claims] = _both(some)
            if (output := known[claims]) is not None:
                met[place] = replace(output, partition=place[1])
    return met


def _both(some: Sequence[PermittedOutput]) -> PermittedOutput | None:
    """The meet of what several coalitions permit of one output; None if no column is left."""
    declared = next((each.columns for each in some if each.columns), list[str]())
    columns = declared
    for each in some:
        columns = each.allowed(columns)
    if declared and not columns:
        return None
    is_all = all(each.all_columns and len(each.columns) in (0, len(columns)) for each in some)
    keys = {each.withheld_keys[at:][: 2 * KEY_BYTES] for each in some for at in _key_places(each)}
    return replace(
        some[0],
        mode="execute" if is_all and all(each.mode == "execute" for each in some) else "restrict",
        columns=columns,
        all_columns=is_all,
        obligations=distinct(term for each in some for term in each.obligations),
        withheld_keys="" if columns else "".join(sorted(keys)),
        classed=distinct(keys for each in some for keys in each.classed),
        ended={name: given for each in some for name, given in each.ended.items()},
    )


def _key_places(output: PermittedOutput) -> range:
    return range(0, len(output.withheld_keys), 2 * KEY_BYTES)


def _narrow(pursuits: Sequence[tuple[Core, Pursuit]], permitted: Mapping[Place, PermittedOutput]) -> None:
    """Write the meet into each permit that allows more, so that no record drops the obligations of another."""
    permits = [(core, p.intent, p.permit) for core, p in pursuits if p.standing == "permitted" and p.permit]
    obligations = {
        asset: union(
            *(
                # Such an obligation means something only beside the classes of its own state.
                tuple(each for each in claim.obligations if each.code != WITHOUT_CLASS)
                for _, intent, permit in permits
                for claim in permit.body.claims
                if intent.body.classes[claim.index].asset == asset
            )
        )
        for asset in {asset for asset, _ in permitted}
    }
    for core, intent, permit in permits:
        claims: list[Claim] = []
        for claim in permit.body.claims:
            group = intent.body.classes[claim.index]
            items = {
                i
                for i in indices_of(claim.extent.items)
                if (group.asset, group.items[i].partition) in permitted
            }
            if not items:
                claims.append(claim)
                continue
            kept = set(permitted[group.asset, group.items[min(items)].partition].columns)
            columns = {i for i, name in enumerate(group.columns) if column_as_written(name) in kept}
            allowed = Outcome(
                claim.mode, Extent(ranges_of(items), ranges_of(columns)), obligations[group.asset]
            )
            met = meet(claim.outcome(), allowed, full_extent(len(group.items), len(group.columns)))
            claims.append(
                msgspec.structs.replace(claim, mode=met.mode, extent=met.extent, obligations=met.obligations)
            )
        if tuple(claims) != permit.body.claims:
            core.request(Narrowed(intent.id, tuple(claims)))
