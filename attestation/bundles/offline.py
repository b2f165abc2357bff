"""Verifies a bundle offline. A stranger needs only the bundle and the roots.

There are two levels. `signed`: every signature, chain, certificate and content rule checks. `re-judged`: in addition,
every vote that the targets rest on was judged again from the bundle, with the same result to the byte.

Spec: docs/spec/bundle.md section 3.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise
from typing import Any, Literal, TypeAlias

import msgspec

from comity.attestation.authority.epochs import EpochState, chain
from comity.attestation.authority.findings import Finding
from comity.attestation.bundles.exporting import records_behind
from comity.attestation.bundles.roots import Roots
from comity.attestation.judgement.adverse import authorities_of_inputs
from comity.attestation.judgement.case import Case, Fault, Governance, Judgement
from comity.attestation.judgement.claims import read_version
from comity.attestation.judgement.judge import code_counted, judge
from comity.attestation.judgement.lineage import Certificates, actuation_problem
from comity.attestation.judgement.recognition import Vouching, vouchings
from comity.attestation.judgement.reporting_rights import links_above
from comity.attestation.judgement.reviews import Counted
from comity.attestation.judgement.tally import is_superseded, refusal_problem
from comity.attestation.logs.witness import with_two_histories
from comity.attestation.machines.holdings import Holdings, require_rules
from comity.attestation.machines.voter import vote_body
from comity.protocol.accountability import Misbehaviour
from comity.protocol.bundle import Bundle, decode_bundle
from comity.protocol.contradictions import Slot, accused_by, slot_of
from comity.protocol.editions import Edition
from comity.protocol.encoding import Form, encode
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.execution import Actuation, Ask, Intent, ItemClass, Permit, Refusal, Start, Vote
from comity.protocol.governance import NodeCertificate
from comity.protocol.identifiers import member_of
from comity.protocol.relied import relied_on
from comity.protocol.toml_values import date_of
from comity.protocol.verified import AnyRecord, VerifiedRecord, is_a, only

Told: TypeAlias = Callable[[str, int, int], object]
"""Receives progress: the name of the stage, how many of its steps are done, and how many there are."""
_Judged: TypeAlias = dict[tuple[object, ...], tuple[Case, Judgement, Vote]]
"""The cases that were judged, by everything that a case depends on. Members vote on the same case."""


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """The difference between the members of an epoch and those of the epoch before it.

    Attributes:
        drafted: when the epoch was drafted, in seconds since 1970.
        new_keys: the members that stayed and have other keys.
    """

    epoch: int
    drafted: int
    joined: tuple[str, ...]
    left: tuple[str, ...]
    new_keys: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Report:
    """The result of the verification of a bundle.

    Attributes:
        level: `signed` or `re-judged`.
        why_not_rejudged: the reason for the level `signed`; empty for `re-judged`.
        cosigned: whether the targets are included in checkpoints that a quorum cosigned. Never in this version.
        kinds: how many records of each kind.
        targets: a description of each target: kind, asset, partition, outcome, and the epoch of its decision.
        members_changed: the epochs after the one that the roots pin, if they changed the members or their keys.
        crossed_into: assets that are also made from data of another coalition, on their writer's word.
        vouched: what the quorums of recognised coalitions have vouched for. Empty at the level `signed`.
        notes: facts that are not errors, but that a reader may want to ask the coalition about.
    """

    level: Literal["signed", "re-judged"]
    coalition: bytes
    epoch_number: int
    records: int
    votes_rejudged: int
    why_not_rejudged: str
    kinds: dict[str, int] = field(default_factory=dict[str, int])
    targets: tuple[dict[str, str], ...] = ()
    cosigned: bool = False
    notes: tuple[str, ...] = ()
    members_changed: tuple[MembersChanged, ...] = ()
    crossed_into: tuple[str, ...] = ()
    vouched: tuple[Vouching, ...] = ()


def _untold(stage: str, done: int, total: int) -> None:
    del stage, done, total


def verify_bundle(
    data: bytes, roots: Roots, engines: Mapping[bytes, Edition], told: Told = _untold
) -> Report:
    """Verify a bundle under roots.

    Args:
        engines: the engines that can judge again. If another engine cast one of the votes, the level is `signed`.
        told: called with the progress, for display only.

    Raises:
        DecodeError: the data is not a bundle.
        VerificationError: the verification failed. The error names the record and the reason.
    """
    bundle = decode_bundle(data)
    epochs = _pinned_epochs(bundle, roots)
    told("verifying signatures", 0, len(bundle.records))
    holdings = _verified(bundle, epochs.values())
    held = _closure(bundle, holdings, epochs)
    _require_rules(held, epochs)
    carrying = _carrying(bundle.targets, held)
    certificates = Certificates(held)
    for done, record_id in enumerate(sorted(carrying)):
        told("checking rules", done, len(carrying))
        _check(held[record_id], held, epochs, certificates)
    _check_slots(held, carrying)
    rejudged, why = _rejudge(held, carrying, holdings, epochs, engines, told)
    code = {} if why else _code_behind(bundle.targets, held, holdings, epochs)
    made = only(Actuation, map(held.get, sorted(carrying)))
    vouched = [] if why else _vouched(made, held, holdings)
    return Report(
        level="signed" if why else "re-judged",
        coalition=bundle.coalition,
        epoch_number=max(state.number for state in epochs.values()),
        records=len(held),
        votes_rejudged=rejudged,
        why_not_rejudged=why,
        kinds=dict(sorted(Counter(record.header.kind for record in held.values()).items())),
        targets=tuple(
            _describe(held[target], held, epochs) | code.get(target, {}) for target in bundle.targets
        ),
        notes=tuple(_notes((held[i].body for i in carrying), epochs)),
        members_changed=tuple(_members_changed(epochs.values(), roots.epoch_number)),
        crossed_into=tuple(sorted(_crossed_into(made, held, vouched))),
        vouched=tuple(each for _, each in vouched),
    )


def _code_behind(
    targets: Iterable[bytes],
    held: dict[bytes, AnyRecord],
    holdings: Holdings,
    epochs: dict[bytes, EpochState],
) -> dict[bytes, dict[str, str]]:
    """For each target that is a version with a code digest: that digest, and the authors and reviewers who counted."""
    found, by_permit = dict[bytes, dict[str, str]](), dict[bytes, list[Counted]]()
    for made in only(Actuation, map(held.get, targets)):
        body, permit = made.body, held[made.body.permit].as_a(Permit)
        for index, group in enumerate(held[body.intent].as_a(Intent).body.classes):
            if group.source and group.asset == body.asset and group.index_of(body.partition) is not None:
                if permit.id not in by_permit:
                    governance = holdings.governance_at(epochs[permit.body.epoch], (b"", Edition.FOURTH))
                    votes = only(Vote, map(held.get, permit.body.votes))
                    by_permit[permit.id] = counted_by(
                        case_of(v, held, governance) for v in votes if governance
                    )
                code = by_permit[permit.id][index]
                found[made.id] = {
                    "code_digest": group.source.hex(),
                    "authors": ", ".join(code.facts().authors),
                    "reviewers": ", ".join(code.facts().reviewers),
                    "forge_reviews": ", ".join(
                        each.chain.subject for each in code.reviews if not each.by_person
                    ),
                }
    return found


def counted_by(cases: Iterable[Case]) -> list[Counted]:
    """For each class: the statements about its code that count in all of some cases. A voter may know a withdrawal."""
    different = {(case.ask.id, *(each.id for each in case.candidates)): case for case in cases}
    found: list[Counted] = []
    for first, *others in zip(*map(code_counted, different.values()), strict=True):
        authors = tuple(each for each in first.authorships if all(each in one.authorships for one in others))
        reviews = tuple(each for each in first.reviews if all(each in one.reviews for one in others))
        found.append(Counted(first.writer, authors, reviews))
    return found


def _vouched(
    made: Iterable[VerifiedRecord[Actuation]], held: Mapping[bytes, AnyRecord], holdings: Holdings
) -> list[tuple[bytes, Vouching]]:
    """The vouchers under which data crossed into some versions, each with the id of the version's intent."""
    found: list[tuple[bytes, Vouching]] = []

    @cache
    def governance_at(epoch: bytes) -> Governance | None:
        return holdings.governance_at(holdings.epochs[epoch], (b"", Edition.FOURTH))

    filled: dict[tuple[bytes, str], dict[int, ItemClass]] = {}
    for version in made:
        if (item := read_version(version.body, held.get)) is not None and item.group.crossings:
            filled.setdefault((version.body.permit, version.body.asset), {})[item.claim.index] = item.group
    for (permit_id, asset), classes in sorted(filled.items()):
        permit, groups = held[permit_id].as_a(Permit).body, list(classes.values())
        origins = {each.origin for group in groups for each in group.crossings if each.vouched}
        if origins and (governance := governance_at(permit.epoch)) is not None:
            said = vouchings(permit, groups, held.get, governance)
            found += (
                (permit.intent, each) for each in said if each.asset == asset and origins & {*each.origins}
            )
    return sorted(found, key=lambda each: (each[1].asset, each[1].by.record.body.not_after))


def _crossed_into(
    made: Iterable[VerifiedRecord[Actuation]],
    held: Mapping[bytes, AnyRecord],
    vouched: Iterable[tuple[bytes, Vouching]],
) -> set[str]:
    """The assets among some versions that have a crossing without a voucher."""
    assets = {(each.body.intent, each.body.asset) for each in made}
    covered = {(intent, each.asset, origin) for intent, each in vouched for origin in each.origins}
    return {
        group.asset
        for i in {intent for intent, _ in assets}
        for group in held[i].as_a(Intent).body.classes
        if (i, group.asset) in assets
        and any((i, group.asset, c.origin) not in covered for c in group.crossings)
    }


def _members_changed(epochs: Iterable[EpochState], pinned: int) -> Iterator[MembersChanged]:
    chained = sorted(epochs, key=lambda state: state.number)[pinned:]
    for before, after in pairwise(chained):
        old, new = before.members, after.members
        joined = tuple(sorted(new.keys() - old.keys()))
        left = tuple(sorted(old.keys() - new.keys()))
        rekeyed = tuple(
            each for each in sorted(old.keys() & new.keys()) if set(old[each].keys) != set(new[each].keys)
        )
        if joined or left or rekeyed:
            yield MembersChanged(after.number, after.body.started, joined, left, rekeyed)


def _notes(carrying: Iterable[Form], epochs: dict[bytes, EpochState]) -> Iterator[str]:
    """Notes on permits of an epoch from after the next epoch was drafted.

    Either the members signed the next epoch slowly, or somebody used old keys.
    """
    numbered = {state.number: state for state in epochs.values()}
    late: dict[int, list[int]] = {}
    for body in carrying:
        if isinstance(body, Permit):
            after = epochs[body.epoch].number + 1
            if is_superseded(body, numbered.get(after)):
                late.setdefault(after, []).append(body.t)
    for after, times in sorted(late.items()):
        drafted = date_of(numbered[after].body.started)
        yield (
            f"permits of epoch {after - 1} from after epoch {after} was drafted ({drafted}): {len(times)},"
            f" the last of {date_of(max(times))}"
        )


def _pinned_epochs(bundle: Bundle, roots: Roots) -> dict[bytes, EpochState]:
    """The epochs of the bundle, by id. Their chain must contain the epoch that the roots pin."""
    if bundle.epochs[0].id != bundle.coalition or bundle.coalition != roots.coalition:
        raise VerificationError(
            "roots_other", "the bundle is of another coalition than the roots", bundle.coalition
        )
    states = _chain(bundle)
    if roots.epoch_number >= len(states):
        detail = f"the bundle ends at epoch {states[-1].number}, the roots pin epoch {roots.epoch_number}"
        raise VerificationError("pin_not_reached", detail, states[-1].id)
    if states[roots.epoch_number].id != roots.epoch:
        raise VerificationError("pin_missed", "the chain does not pass through the pin", states[-1].id)
    return {state.id: state for state in states}


def _chain(bundle: Bundle) -> tuple[EpochState, ...]:
    """The epochs of the bundle, verified with the commits among its records."""
    return chain(bundle.epochs, (record for record in bundle.records if record.header.kind == "commit"))


def _verified(bundle: Bundle, epochs: Iterable[EpochState]) -> Holdings:
    """All records, verified under the keys of the chain."""
    holdings = Holdings({b"": max(Edition)}, examines=False)
    for state in epochs:
        holdings.adopt(state.verified.record, commits=state.commits)
    # Records that vouch for keys come first, so that no record has to wait for its authority.
    vouching = [r for r in bundle.records if r.header.kind in ("node_certificate", "credential")]
    admission = holdings.admit((*vouching, *bundle.records))
    if admission.rejected:
        record, problem = admission.rejected[0]
        if isinstance(problem, VerificationError):
            raise problem
        raise VerificationError("record_unreadable", str(problem), record.id)
    if admission.parked:
        waiting = min(record.id for record in admission.parked)
        raise VerificationError("authority_missing", "nobody vouches for its key", waiting)
    return holdings


def _closure(bundle: Bundle, holdings: Holdings, epochs: dict[bytes, EpochState]) -> dict[bytes, AnyRecord]:
    """The records that the targets depend on. The bundle must hold exactly these."""
    held = records_behind(bundle.targets, holdings)
    chosen_by = {each.id for state in epochs.values() for each in state.commits}
    held |= {i: commit for i in chosen_by if (commit := holdings.peek(i)) is not None}
    for record in bundle.records:
        if record.id not in held:
            raise VerificationError("record_foreign", "no target depends on it", record.id)
    if any(vote.body.epoch not in epochs for vote in only(Vote, held.values())):
        raise VerificationError("epoch_missing", "a vote names an epoch that is not in the chain")
    return held


def _require_rules(held: dict[bytes, AnyRecord], epochs: dict[bytes, EpochState]) -> None:
    """Require that the rules of owners and of the epochs' policies compile.

    This runs after the closure, so that no time is spent on records that do not belong to the bundle.
    """
    named = {digest for state in epochs.values() for digest in state.body.policies}
    for record_id in sorted(held):
        record = held[record_id]
        if record.header.kind == "policy" and record.header.body.digest not in named:
            continue
        try:
            require_rules(record)
        except DecodeError as exc:
            raise VerificationError("record_unreadable", str(exc), record_id) from exc


def _carrying(targets: Iterable[bytes], held: dict[bytes, AnyRecord]) -> frozenset[bytes]:
    """The records that the targets rest on. These have to be valid themselves.

    Records that an ask relied on, or that a vote counted against it, may be invalid. This can be the reason why a
    target is a refusal.
    """
    carrying: set[bytes] = set()
    ahead = list(targets)
    while ahead:
        record_id = ahead.pop()
        if record_id not in carrying:
            carrying.add(record_id)
            ahead += _stands_on(held[record_id], held)
    return frozenset(carrying)


def _stands_on(record: AnyRecord, held: dict[bytes, AnyRecord]) -> tuple[bytes, ...]:
    body = record.body
    match body:
        case Permit():
            return (*body.votes, *_inputs_of(body, held))
        case Refusal():
            return body.votes
        case Start():
            return (body.permit,)
        case Actuation():
            return (body.permit, body.start, *body.inputs)
        case _:
            return ()


def _inputs_of(permit: Permit, held: dict[bytes, AnyRecord]) -> tuple[bytes, ...]:
    """The inputs of the classes that a permit claims, if its ask relied on them."""
    intent, ask = held[permit.intent].body, held[permit.ask].body
    if not isinstance(intent, Intent) or not isinstance(ask, Ask):
        return ()
    classes = [intent.classes[c.index] for c in permit.claims if c.index < len(intent.classes)]
    named = {i for group in classes for i in group.all_inputs()}
    return tuple(named if ask.lineage else named.intersection(ask.relied))


def _raise(problem: Finding | None, record: AnyRecord) -> None:
    if problem is not None:
        parameters = ", ".join(f"{k}={v}" for k, v in sorted(problem.cause.parameters.items()))
        raise VerificationError(problem.cause.code, parameters or record.header.kind, record.id)


def _check(
    record: AnyRecord,
    held: dict[bytes, AnyRecord],
    epochs: dict[bytes, EpochState],
    certificates: Certificates,
) -> None:
    """Check a record by the rules of its kind, against the records that it depends on."""
    body = record.body
    match body:
        case Permit() | Refusal():
            epoch = epochs.get(body.epoch)
            intent = held[body.intent]
            ask = held[body.ask]
            if epoch is None or not is_a(intent, Intent) or not is_a(ask, Ask):
                raise VerificationError("permit_wrong", "names no intent, ask or epoch", record.id)
            if ask.body.intent != intent.id or ask.body.t != body.t or ask.member != intent.member:
                raise VerificationError("ask_mixed", "the ask is not about the intent", record.id)
            if is_a(record, Permit):
                _raise(certificates.problem(record, intent, held, epoch), record)
            else:
                _raise(refusal_problem(record.as_a(Refusal), intent, held, epoch), record)
        case Start():
            permit = held[body.permit]
            if not isinstance(permit.body, Permit) or permit.member != record.member:
                raise VerificationError("start_foreign", "under a permit of another", record.id)
            if permit.body.intent != body.intent:
                raise VerificationError("start_foreign", "under a permit of another intent", record.id)
            if record.header.at >= permit.body.expires:
                raise VerificationError("permit_expired", "started after the permit's end", record.id)
        case Actuation():
            _check_actuation(record.as_a(Actuation), held, epochs, certificates)
        case _:
            pass


def _check_actuation(
    record: VerifiedRecord[Actuation],
    held: dict[bytes, AnyRecord],
    epochs: dict[bytes, EpochState],
    certificates: Certificates,
) -> None:
    body = record.body
    permit, intent = held[body.permit], held[body.intent]
    _raise(actuation_problem(record, permit, intent, held, epochs, certificates.problem), record)
    for input_id in body.inputs:
        found = held[input_id]
        if not isinstance(found.body, Actuation) or found.header.outcome != "promoted":
            raise VerificationError("input_not_promoted", "names an input that is none", record.id)


def _check_slots(held: dict[bytes, AnyRecord], carrying: frozenset[bytes]) -> None:
    """Require that no slot has two promoted actuations. Two would contradict each other, and neither is lineage."""
    slots: dict[Slot, bytes] = {}
    for record_id in sorted(carrying):
        slot = slot_of(held[record_id])
        if slot is not None and slots.setdefault(slot, record_id) != record_id:
            raise VerificationError("slot_twice", f"as record {slots[slot].hex()[:16]}", record_id)


def _rejudge(
    held: dict[bytes, AnyRecord],
    carrying: frozenset[bytes],
    holdings: Holdings,
    epochs: dict[bytes, EpochState],
    engines: Mapping[bytes, Edition],
    told: Told,
) -> tuple[int, str]:
    """Judge again every vote that the targets rest on.

    Returns the number of votes that were judged, and the reason if some were not.
    """
    compiled: dict[tuple[bytes, bytes], Governance] = {}
    judged: _Judged = {}
    count = 0
    votes = only(Vote, map(held.get, sorted(carrying)))
    for vote in votes:
        told("judging votes again", count, len(votes))
        engine = vote.body.engine
        if engine not in engines:
            return count, "judged by an engine that is not known here"
        governance = compiled.get((vote.body.epoch, engine))
        if governance is None:
            governance = holdings.governance_at(epochs[vote.body.epoch], (engine, engines[engine]))
            if governance is None:
                raise VerificationError("record_missing", "taxonomy or policy of its epoch", vote.id)
            compiled[vote.body.epoch, engine] = governance
        _rejudge_vote(vote, held, governance, judged)
        count += 1
    return count, ""


def case_of(vote: VerifiedRecord[Vote], held: Mapping[bytes, AnyRecord], governance: Governance) -> Case:
    """The case that a vote was cast on, from the records of a bundle."""
    ask, intent = held[vote.body.ask].as_a(Ask), held[vote.body.intent].as_a(Intent)
    relied, _ = relied_on(ask.body, intent, held.get)
    relied.pop(vote.body.intent, None)
    authorities = {r.authority for r in (intent, ask, *relied.values())}
    authorities |= {i for under in authorities_of_inputs(relied, held.get).values() for i in under}
    against = tuple(held[i] for i in vote.body.adverse)
    return Case(
        governance=governance,
        intent=intent,
        ask=ask,
        relied=relied,
        candidates=against,
        known={i: held[i] for i in authorities if i is not None and i in held},
        links=links_above((*against, *relied.values()), held.get),
    )


def read_unpinned(
    data: bytes, edition: Edition = Edition.FOURTH
) -> tuple[dict[bytes, AnyRecord], dict[bytes, Governance]]:
    """The records of a bundle that is trusted by other means, verified, and the governance of its epochs.

    Args:
        edition: the edition whose rules the governance uses.

    Raises:
        DecodeError, VerificationError: as `verify_bundle`.
    """
    bundle = decode_bundle(data)
    epochs = {state.id: state for state in _chain(bundle)}
    holdings = _verified(bundle, epochs.values())
    held = _closure(bundle, holdings, epochs)
    compiled = {i: holdings.governance_at(state, (b"", edition)) for i, state in epochs.items()}
    return held, {i: governance for i, governance in compiled.items() if governance is not None}


def _rejudge_vote(
    vote: VerifiedRecord[Vote], held: dict[bytes, AnyRecord], governance: Governance, judged: _Judged
) -> None:
    body = vote.body
    if not isinstance(held[body.intent].body, Intent) or not isinstance(held[body.ask].body, Ask):
        raise VerificationError("vote_wrong", "it names no intent, or no ask", vote.id)
    key = (body.intent, body.ask, body.epoch, body.engine, body.adverse)
    if key not in judged:
        case = case_of(vote, held, governance)
        judgement = judge(case)
        if isinstance(judgement, Fault):
            raise VerificationError("judgement_fault", judgement.code, vote.id)
        judged[key] = case, judgement, vote_body(case, judgement)
    case, judgement, expected = judged[key]
    if encode(msgspec.structs.replace(expected, salt=body.salt)) == vote.record.body_bytes:
        return
    # The vote may still be right, for example with a field that is not known here.
    differs = differences(case, judgement, vote)
    if differs:
        raise VerificationError(
            "judgement_differs", f"in {', '.join(differs)} of {vote.member}'s vote", vote.id
        )


def differences(case: Case, judgement: Judgement, vote: VerifiedRecord[Vote]) -> tuple[str, ...]:
    """The fields in which a signed vote differs from a judgement of its case, to the byte."""
    body = vote_body(case, judgement)
    return tuple(
        name
        for name in ("judgements", "adverse", "working", "expires", "engine", "epoch", "scope")
        if _bytes_of(getattr(body, name)) != _bytes_of(getattr(vote.body, name))
    )


def _bytes_of(value: Any) -> bytes:
    return encode({"value": value})


def _describe(
    record: AnyRecord, held: dict[bytes, AnyRecord], epochs: dict[bytes, EpochState]
) -> dict[str, str]:
    body = record.body
    described = {"id": record.id.hex(), "kind": record.header.kind, "member": record.member}
    if isinstance(body, Actuation):
        described |= {"asset": body.asset, "partition": body.partition}
    if record.header.governance is not None:
        described["tier"] = str(record.header.governance.tier)
    if isinstance(body, Misbehaviour):
        shown = with_two_histories(body, [each.body for each in only(NodeCertificate, held.values())])
        accused = accused_by(body) if shown is None else [member_of(shown.certificate.node)]
        described |= {"rule": body.rule, "accused": ", ".join(sorted(accused))}
    if record.header.outcome is not None:
        described["outcome"] = record.header.outcome
    decision = held[body.permit].body if isinstance(body, Actuation | Start) else body
    if isinstance(decision, Permit | Refusal):
        described["epoch"] = str(epochs[decision.epoch].number)
    return described
