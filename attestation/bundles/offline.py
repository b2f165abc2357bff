"""Verifies a bundle offline for `comity verify`, re-evaluates its votes, and collects the results in a report.

A third party needs only the bundle and the roots. There are two verification levels. `signed` means that every
signature, chain, certificate, and content rule is valid. `re-judged` means that, in addition, every vote that the
targets depend on was re-evaluated from the bundle with a byte-identical result.

Spec: docs/spec/bundle.md section 3.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, reduce
from itertools import pairwise
from typing import Literal, TypeAlias

import msgspec

from comity.attestation.authority.epochs import EpochState, verify_epoch_chain
from comity.attestation.authority.findings import Finding
from comity.attestation.bundles.exporting import collect_bundle_records
from comity.attestation.bundles.roots import Roots
from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.evaluation_context import (
    Evaluation,
    EvaluationContext,
    EvaluationFault,
    Governance,
)
from comity.attestation.evaluation.evaluator import evaluate_vote_request, list_valid_code_statements
from comity.attestation.evaluation.lineage import PermitCheckCache, find_materialization_problem
from comity.attestation.evaluation.recognition import VouchedOrigins, list_vouched_origins
from comity.attestation.evaluation.reporting_rights import collect_reporter_credentials
from comity.attestation.evaluation.reviews import ValidCodeStatements
from comity.attestation.evaluation.tally import find_refusal_problem, is_superseded
from comity.attestation.logs.witness import verify_fork_proof
from comity.attestation.state_machines.evaluation_context import collect_authority_ids
from comity.attestation.state_machines.record_set import RecordSet, validate_policy_rules
from comity.attestation.state_machines.voter import build_vote_body
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import VersionSlot, get_accused_members, get_version_slot
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    PartitionGroup,
    Permit,
    Refusal,
    Start,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.bodies.workloads import Workload, find_workload
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.record_dependencies import collect_request_dependencies
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.bundle import Bundle, decode_bundle
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
)

OnProgress: TypeAlias = Callable[[str, int, int], object]
"""A progress callback, which receives the name of the stage, the number of completed steps, and the total number of
steps.
"""


_Records: TypeAlias = dict[bytes, AnyRecord]
_Epochs: TypeAlias = dict[bytes, EpochState]
_EvaluationCache: TypeAlias = dict[tuple[object, ...], tuple[EvaluationContext, Evaluation, Vote]]
"""The evaluations that are already computed. Several members vote on the same context, which is evaluated only once."""


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The changes in membership between an epoch and the previous epoch.

    Attributes:
        drafted: the time when the epoch was drafted, in Unix seconds.
        new_keys: the continuing members whose keys changed.
    """

    epoch: int
    drafted: int
    joined: tuple[str, ...]
    left: tuple[str, ...]
    new_keys: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class BundleReport:
    """The result of verifying a bundle.

    The targets are the records that the bundle was exported for. The verification level is `re-judged` if the votes
    were re-evaluated, and otherwise `signed`.

    Attributes:
        why_not_rejudged: the reason why the level is only `signed`. Empty if the level is `re-judged`.
        kinds: the number of records of each kind.
        targets: a description of each target, including its kind, asset, partition, outcome, and the epoch of its
            decision.
        cosigned: whether the targets are included in checkpoints that a quorum cosigned. Always false in this version.
        notes: remarks that aren't errors, but that a reader may want to ask the coalition about.
        members_changed: the changes to members or their keys since the epoch that the roots file specifies.
        crossed_into: assets that, according to their writer's unconfirmed claim, are also derived from another
            coalition's data.
        vouched: the inputs that quorums of recognized coalitions vouched for. Empty if the level is `signed`.
        workloads: the target and upstream versions that a workload committed, according to their writers' nodes.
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
    members_changed: tuple[MembershipChange, ...] = ()
    crossed_into: tuple[str, ...] = ()
    vouched: tuple[VouchedOrigins, ...] = ()
    workloads: tuple[tuple[VerifiedRecord[MaterializationRecord], Workload], ...] = ()


def verify_bundle(
    data: bytes,
    roots: Roots,
    engines: Mapping[bytes, Edition],
    progress: OnProgress = lambda _stage, _done, _total: None,
) -> BundleReport:
    """Verify a bundle against trusted roots, and return a report.

    The bundle must contain exactly the records that it was exported for, plus the records needed to verify them.

    Args:
        engines: the evaluation engines that are available for re-evaluating votes. The report's level drops from
            `re-judged` to `signed` only if a vote used some other engine.
        progress: a callback for displaying progress.

    Raises:
        `DecodeError`: if the data is not a bundle.
        `VerificationError`: if the bundle lacks the epoch that the roots specify; if a record is missing, unneeded, or
            invalid; if two versions of a partition have the same version number; or if re-evaluating a vote gives a
            different result.
    """
    bundle = decode_bundle(data)
    epochs = _verify_epochs_against_roots(bundle, roots)
    progress("verifying signatures", 0, len(bundle.records))
    record_set = _verify_records(bundle, epochs.values())
    records = _require_exact_dependencies(bundle, record_set, epochs)
    _require_compilable_rules(records, epochs)
    # Validate only the targets and the votes, permits, start records, and inputs that they depend on. Any other record
    # may be invalid, which can be the reason for a refusal.
    must_be_valid = _collect_ids_to_validate(bundle.targets, records)
    certificates = PermitCheckCache(records)
    for done, record_id in enumerate(sorted(must_be_valid)):
        progress("checking rules", done, len(must_be_valid))
        _require_record_justified(records[record_id], records, epochs, certificates)
    _require_unique_versions(records, must_be_valid)
    reevaluated, why_not_rejudged = _reevaluate_votes(
        records, must_be_valid, record_set, epochs, engines, progress
    )
    code = {} if why_not_rejudged else _describe_target_code(bundle.targets, records, record_set, epochs)
    versions = filter_by_body_type(MaterializationRecord, map(records.get, sorted(must_be_valid)))
    vouched = [] if why_not_rejudged else _find_vouched_origins(versions, records, record_set)
    return BundleReport(
        level="signed" if why_not_rejudged else "re-judged",
        coalition=bundle.coalition,
        epoch_number=max(state.number for state in epochs.values()),
        records=len(records),
        votes_rejudged=reevaluated,
        why_not_rejudged=why_not_rejudged,
        kinds=dict(sorted(Counter(record.header.kind for record in records.values()).items())),
        targets=tuple(
            _describe_target(records[target], records, epochs) | code.get(target, {})
            for target in bundle.targets
        ),
        notes=tuple(_iter_late_permit_notes((records[record_id] for record_id in must_be_valid), epochs)),
        members_changed=tuple(_iter_membership_changes(epochs.values(), roots.epoch_number)),
        crossed_into=tuple(sorted(_find_unvouched_assets(versions, records, vouched))),
        vouched=tuple(vouched_input for _, vouched_input in vouched),
        workloads=tuple(
            (version, workload)
            for version in versions
            if (workload := find_workload(version, record_set.list_by_subject(version.id)))
        ),
    )


def _describe_target_code(
    targets: Iterable[bytes], records: _Records, record_set: RecordSet, epochs: _Epochs
) -> dict[bytes, dict[str, str]]:
    """Return the code digest, authors, and reviewers for each asset version that a bundle was exported for.

    Only valid authors and reviewers are included. Versions without a code digest are omitted.
    """
    descriptions: dict[bytes, dict[str, str]] = {}
    by_permit: dict[bytes, list[ValidCodeStatements]] = {}
    for version in filter_by_body_type(MaterializationRecord, map(records.get, targets)):
        body = version.body
        permit = records[version.body.permit].as_type(Permit)
        for index, group in enumerate(records[body.intent].as_type(Intent).body.classes):
            if not group.source:
                continue
            includes_version = (
                group.asset == body.asset and group.find_partition_index(body.partition) is not None
            )
            if not includes_version:
                continue
            if permit.id not in by_permit:
                governance = record_set.compile_governance(epochs[permit.body.epoch], (b"", Edition.FOURTH))
                votes = filter_by_body_type(Vote, map(records.get, permit.body.votes))
                contexts = (build_vote_context(vote, records, governance) for vote in votes if governance)
                by_permit[permit.id] = find_common_code_statements(contexts)
            code = by_permit[permit.id][index]
            forge_reviewers = (review.chain.subject for review in code.reviews if not review.by_person)
            descriptions[version.id] = {
                "code_digest": group.source.hex(),
                "authors": ", ".join(code.to_code_facts().authors),
                "reviewers": ", ".join(code.to_code_facts().reviewers),
                "forge_reviews": ", ".join(forge_reviewers),
            }
    return descriptions


def find_common_code_statements(contexts: Iterable[EvaluationContext]) -> list[ValidCodeStatements]:
    """Return the code reviews and authorship records that all voters accept, for each group of a step's outputs.

    `contexts` contains the records that each voter used to evaluate the same vote request. Voters can have different
    records, because one of them may know that a review or an authorship record was withdrawn.
    """
    distinct_contexts = {
        (context.vote_request.id, *(record.id for record in context.candidates)): context
        for context in contexts
    }
    by_group = zip(*map(list_valid_code_statements, distinct_contexts.values()), strict=True)
    return [reduce(_intersect_code_statements, by_context) for by_context in by_group]


def _intersect_code_statements(
    first: ValidCodeStatements, second: ValidCodeStatements
) -> ValidCodeStatements:
    authorships = tuple(authorship for authorship in first.authorships if authorship in second.authorships)
    reviews = tuple(review for review in first.reviews if review in second.reviews)
    return ValidCodeStatements(first.writer, authorships, reviews)


def _find_vouched_origins(
    versions: Iterable[VerifiedRecord[MaterializationRecord]],
    records: Mapping[bytes, AnyRecord],
    record_set: RecordSet,
) -> list[tuple[bytes, VouchedOrigins]]:
    """Return the vouched data from other coalitions that the asset versions in `versions` read directly.

    Each item is a pair: the ID of the intent that wrote one of those versions, and a voucher with the data that it
    covers.
    """
    vouched: list[tuple[bytes, VouchedOrigins]] = []

    @cache
    def get_epoch_governance(epoch: bytes) -> Governance | None:
        return record_set.compile_governance(record_set.epochs[epoch], (b"", Edition.FOURTH))

    crossing_groups: dict[tuple[bytes, str], dict[int, PartitionGroup]] = {}
    for version in versions:
        permitted = find_permitted_partition(version.body, records.get)
        if permitted is not None and permitted.group.crossings:
            classes = crossing_groups.setdefault((version.body.permit, version.body.asset), {})
            classes[permitted.claim.index] = permitted.group
    for (permit_id, asset), classes in sorted(crossing_groups.items()):
        permit, groups = records[permit_id].as_type(Permit).body, list(classes.values())
        origins = {crossing.origin for group in groups for crossing in group.crossings if crossing.vouched}
        if not origins:
            continue
        governance = get_epoch_governance(permit.epoch)
        if governance is None:
            continue
        vouched += (
            (permit.intent, vouched_input)
            for vouched_input in list_vouched_origins(permit, groups, records.get, governance)
            if vouched_input.asset == asset and not origins.isdisjoint(vouched_input.origins)
        )
    return sorted(vouched, key=lambda pair: (pair[1].asset, pair[1].voucher.record.body.not_after))


def _find_unvouched_assets(
    versions: Iterable[VerifiedRecord[MaterializationRecord]],
    records: Mapping[bytes, AnyRecord],
    vouched: Iterable[tuple[bytes, VouchedOrigins]],
) -> set[str]:
    """Return the assets among `versions` that are derived from another coalition's data without a voucher."""
    outputs = {(version.body.intent, version.body.asset) for version in versions}
    vouched_origins: dict[tuple[bytes, str], set[bytes]] = {}
    for intent_id, vouched_input in vouched:
        vouched_origins.setdefault((intent_id, vouched_input.asset), set()).update(vouched_input.origins)
    assets: set[str] = set()
    for intent_id in {intent for intent, _ in outputs}:
        for group in records[intent_id].as_type(Intent).body.classes:
            if (intent_id, group.asset) not in outputs:
                continue
            covered = vouched_origins.get((intent_id, group.asset), ())
            if any(crossing.origin not in covered for crossing in group.crossings):
                assets.add(group.asset)
    return assets


def _iter_membership_changes(epochs: Iterable[EpochState], pinned: int) -> Iterator[MembershipChange]:
    ordered = sorted(epochs, key=lambda state: state.number)[pinned:]
    for before, after in pairwise(ordered):
        old, new = before.members, after.members
        joined = tuple(sorted(new.keys() - old.keys()))
        left = tuple(sorted(old.keys() - new.keys()))
        stayed = sorted(old.keys() & new.keys())
        rekeyed = tuple(member for member in stayed if set(old[member].keys) != set(new[member].keys))
        if joined or left or rekeyed:
            yield MembershipChange(after.number, after.body.started, joined, left, rekeyed)


def _iter_late_permit_notes(records: Iterable[AnyRecord], epochs: _Epochs) -> Iterator[str]:
    """Yield notes for the verification report about permits that were issued under an outdated epoch.

    A permit is reported if it was issued more than `LEASE_S` seconds after the next epoch was drafted. Either the
    members were slow to sign the new epoch, or someone used old keys.
    """
    by_number = {state.number: state for state in epochs.values()}
    late: dict[int, list[int]] = {}
    for permit in filter_by_body_type(Permit, records):
        after = epochs[permit.body.epoch].number + 1
        if is_superseded(permit.body, by_number.get(after)):
            late.setdefault(after, []).append(permit.body.t)
    for after, times in sorted(late.items()):
        drafted = format_utc_timestamp(by_number[after].body.started)
        yield (
            f"permits issued under epoch {after - 1} after epoch {after} was drafted ({drafted}):"
            f" {len(times)}, most recently on {format_utc_timestamp(max(times))}"
        )


def _verify_epochs_against_roots(bundle: Bundle, roots: Roots) -> _Epochs:
    """Verify that a bundle's epochs include the epoch specified in the roots file, and return them by ID."""
    if bundle.epochs[0].id != bundle.coalition or bundle.coalition != roots.coalition:
        raise VerificationError(
            "roots_other", "the bundle and the roots file belong to different coalitions", bundle.coalition
        )
    states = _verify_bundle_epochs(bundle)
    if roots.epoch_number >= len(states):
        detail = (
            f"the bundle ends at epoch {states[-1].number}, but the roots file pins epoch"
            f" {roots.epoch_number}"
        )
        raise VerificationError("pin_not_reached", detail, states[-1].id)
    if states[roots.epoch_number].id != roots.epoch:
        raise VerificationError(
            "pin_missed",
            "the bundle's epoch chain does not include the epoch pinned in the roots file",
            states[-1].id,
        )
    return {state.id: state for state in states}


def _verify_bundle_epochs(bundle: Bundle) -> tuple[EpochState, ...]:
    return verify_epoch_chain(
        bundle.epochs, (record for record in bundle.records if record.header.kind == "commit")
    )


def _verify_records(bundle: Bundle, epochs: Iterable[EpochState]) -> RecordSet:
    """Verify all of a bundle's records against the epochs' keys, and return them as a record set.

    Raise `VerificationError` if a record is rejected, or if the certificate or credential for its key is missing.
    """
    record_set = RecordSet({b"": max(Edition)}, validates=False)
    for state in epochs:
        record_set.adopt_epoch(state.verified.record, commits=state.commits)
    admission = record_set.admit(_sort_authorities_first(bundle.records))
    if admission.rejected:
        record, problem = admission.rejected[0]
        if isinstance(problem, VerificationError):
            raise problem
        raise VerificationError("record_unreadable", str(problem), record.id)
    if admission.parked:
        waiting = min(record.id for record in admission.parked)
        raise VerificationError(
            "authority_missing",
            "no certificate or credential covers the signing key, so the record's signer cannot be verified",
            waiting,
        )
    return record_set


def _sort_authorities_first(records: Sequence[SignedRecord]) -> list[SignedRecord]:
    """Put each certificate and credential before the records that it authorizes, including delegated credentials.

    No record of a valid bundle then has to wait in the record set's buffer, which has a size limit.
    """
    waiting: dict[bytes | None, list[SignedRecord]] = {}
    for record in records:
        if record.header.kind in ("node_certificate", "credential"):
            waiting.setdefault(record.header.authority, []).append(record)
    authorities = waiting.pop(None, [])
    index = 0
    while index < len(authorities):
        authorities += waiting.pop(authorities[index].id, ())
        index += 1
    return [*authorities, *records]


def _require_exact_dependencies(bundle: Bundle, record_set: RecordSet, epochs: _Epochs) -> _Records:
    """Return the records that the bundle's targets depend on, and require the bundle to contain exactly those."""
    records = collect_bundle_records(bundle.targets, record_set)
    commit_ids = {commit.id for state in epochs.values() for commit in state.commits}
    records |= {commit.id: commit for commit in map(record_set.peek, commit_ids) if commit is not None}
    for record in bundle.records:
        if record.id not in records:
            raise VerificationError(
                "record_foreign",
                "the bundle contains a record that no target depends on (the targets are the records that"
                " the bundle is meant to prove)",
                record.id,
            )
    if any(vote.body.epoch not in epochs for vote in filter_by_body_type(Vote, records.values())):
        raise VerificationError("epoch_missing", "a vote refers to an epoch that is not in the chain")
    return records


def _require_compilable_rules(records: _Records, epochs: _Epochs) -> None:
    """Require that the Cedar rules in owner policies and in the epochs' policies compile.

    This runs after the dependency check, so that no time is spent on records that don't belong in the bundle.
    """
    epoch_policies = {digest for state in epochs.values() for digest in state.body.policies}
    for record_id in sorted(records):
        record = records[record_id]
        if record.header.kind == "policy" and record.header.body.digest not in epoch_policies:
            continue
        try:
            validate_policy_rules(record)
        except DecodeError as exc:
            raise VerificationError("record_unreadable", str(exc), record_id) from exc


def _collect_ids_to_validate(targets: Iterable[bytes], records: _Records) -> frozenset[bytes]:
    """Return the IDs of the records in a bundle that must be valid.

    These are the records that the bundle was exported for (`targets`), plus their supporting votes, permits, inputs,
    and records of when a step started. The bundle may also contain invalid records. For example, a step may have been
    refused because it relied on an invalid record, and the bundle then includes that record.
    """
    must_be_valid: set[bytes] = set()
    pending = list(targets)
    while pending:
        record_id = pending.pop()
        if record_id not in must_be_valid:
            must_be_valid.add(record_id)
            pending += _list_supporting_ids(records[record_id], records)
    return frozenset(must_be_valid)


def _list_supporting_ids(record: AnyRecord, records: _Records) -> tuple[bytes, ...]:
    body = record.body
    match body:
        case Permit():
            return (*body.votes, *_list_permit_inputs(body, records))
        case Refusal():
            return body.votes
        case Start():
            return (body.permit,)
        case MaterializationRecord():
            return (body.permit, body.start, *body.inputs)
        case _:
            return ()


def _list_permit_inputs(permit: Permit, records: _Records) -> tuple[bytes, ...]:
    """Return the record IDs of the inputs from which a permit's outputs are derived.

    The result is limited to the inputs that the permit's vote request relies on. If the request sets its `lineage`
    flag, it relies on all inputs. Otherwise, it relies only on those in its `relied` list.
    """
    intent = records[permit.intent].body
    vote_request = records[permit.ask].body
    if not isinstance(intent, Intent) or not isinstance(vote_request, VoteRequest):
        return ()
    if vote_request.intent != permit.intent:
        # The bundle has the inputs of the vote request's intent only. The permit fails later, with `ask_mixed`.
        return ()
    classes = [intent.classes[claim.index] for claim in permit.claims if claim.index < len(intent.classes)]
    input_ids = {input_id for group in classes for input_id in group.collect_input_ids()}
    return tuple(input_ids if vote_request.lineage else input_ids.intersection(vote_request.relied))


def _raise_if_problem(problem: Finding | None, record: AnyRecord) -> None:
    if problem is not None:
        parameters = ", ".join(f"{name}={value}" for name, value in sorted(problem.cause.parameters.items()))
        raise VerificationError(problem.cause.code, parameters or record.header.kind, record.id)


def _require_record_justified(
    record: AnyRecord, records: _Records, epochs: _Epochs, certificates: PermitCheckCache
) -> None:
    """Raise `VerificationError` unless a record is justified by the records that it depends on.

    - A permit or refusal needs a quorum of supporting votes on the requester's vote request.
    - A start record, which states that a step has begun, needs an unexpired permit for the same member and intent.
    - A materialization record must comply with a valid permit, and its inputs must be committed.

    Records of other kinds always pass.
    """
    body = record.body
    match body:
        case Permit() | Refusal():
            epoch = epochs.get(body.epoch)
            intent = records[body.intent]
            vote_request = records[body.ask]
            if (
                epoch is None
                or not has_body_type(intent, Intent)
                or not has_body_type(vote_request, VoteRequest)
            ):
                raise VerificationError(
                    "permit_wrong",
                    "the decision does not refer to a valid intent, vote request, and epoch",
                    record.id,
                )
            if (
                vote_request.body.intent != intent.id
                or vote_request.body.t != body.t
                or vote_request.member != intent.member
            ):
                raise VerificationError("ask_mixed", "the vote request does not match the intent", record.id)
            if has_body_type(record, Permit):
                _raise_if_problem(certificates.check_permit(record, intent, records, epoch), record)
            else:
                _raise_if_problem(
                    find_refusal_problem(record.as_type(Refusal), intent, records, epoch), record
                )
        case Start():
            permit = records[body.permit]
            if not isinstance(permit.body, Permit) or permit.member != record.member:
                raise VerificationError(
                    "start_foreign",
                    "the step did not start under a permit issued to its own organization",
                    record.id,
                )
            if permit.body.intent != body.intent:
                raise VerificationError(
                    "start_foreign", "the step started under a permit for a different intent", record.id
                )
            if record.header.at >= permit.body.expires:
                raise VerificationError(
                    "permit_expired", "the step started after its permit expired", record.id
                )
        case MaterializationRecord():
            _check_materialization(record.as_type(MaterializationRecord), records, epochs, certificates)
        case _:
            pass


def _check_materialization(
    record: VerifiedRecord[MaterializationRecord],
    records: _Records,
    epochs: _Epochs,
    certificates: PermitCheckCache,
) -> None:
    body = record.body
    permit = records[body.permit]
    intent = records[body.intent]
    _raise_if_problem(
        find_materialization_problem(record, permit, intent, records, epochs, certificates.check_permit),
        record,
    )
    for input_id in body.inputs:
        version = records[input_id]
        if not isinstance(version.body, MaterializationRecord) or version.header.outcome != "promoted":
            raise VerificationError(
                "input_not_promoted",
                "an input is not a committed version, so it cannot be part of this version's lineage",
                record.id,
            )


def _require_unique_versions(records: _Records, must_be_valid: frozenset[bytes]) -> None:
    """Require that no two committed materialization records have the same asset, partition, and version number.

    Two such records would contradict each other, and neither would be valid lineage.
    """
    slots: dict[VersionSlot, bytes] = {}
    for record_id in sorted(must_be_valid):
        slot = get_version_slot(records[record_id])
        if slot is not None and slots.setdefault(slot, record_id) != record_id:
            raise VerificationError(
                "slot_twice",
                f"record {slots[slot].hex()[:16]} already claims the same asset, partition, and generation"
                " (version number), so the two records conflict",
                record_id,
            )


def _reevaluate_votes(
    records: _Records,
    must_be_valid: frozenset[bytes],
    record_set: RecordSet,
    epochs: _Epochs,
    engines: Mapping[bytes, Edition],
    progress: OnProgress,
) -> tuple[int, str]:
    """Re-evaluate the votes that the targets depend on, and raise `VerificationError` if a result differs.

    The check stops, without an error, at the first vote that used an unknown engine. Return the number of votes that
    were re-evaluated and the reason for stopping, which is empty if all votes were checked.
    """
    compiled: dict[tuple[bytes, bytes], Governance] = {}
    evaluation_cache: _EvaluationCache = {}
    votes = filter_by_body_type(Vote, map(records.get, sorted(must_be_valid)))
    for count, vote in enumerate(votes):
        progress("re-evaluating votes", count, len(votes))
        engine = vote.body.engine
        if engine not in engines:
            return count, "a vote was evaluated by an engine that this version of Comity does not recognize"
        governance = compiled.get((vote.body.epoch, engine))
        if governance is None:
            governance = record_set.compile_governance(epochs[vote.body.epoch], (engine, engines[engine]))
            if governance is None:
                raise VerificationError(
                    "record_missing", "a taxonomy or policy of the vote's epoch is missing", vote.id
                )
            compiled[vote.body.epoch, engine] = governance
        _reevaluate_vote(vote, records, governance, evaluation_cache)
    return len(votes), ""


def build_vote_context(
    vote: VerifiedRecord[Vote], records: Mapping[bytes, AnyRecord], governance: Governance
) -> EvaluationContext:
    """Rebuild the evaluation context in which a vote was cast, from the records of a bundle."""
    vote_request = records[vote.body.ask].as_type(VoteRequest)
    intent = records[vote.body.intent].as_type(Intent)
    dependency_records, _ = collect_request_dependencies(vote_request.body, intent, records.get)
    dependency_records.pop(vote.body.intent, None)
    authorities = collect_authority_ids(intent, vote_request, dependency_records, records.get)
    adverse = tuple(records[record_id] for record_id in vote.body.adverse)
    return EvaluationContext(
        governance=governance,
        intent=intent,
        vote_request=vote_request,
        dependency_records=dependency_records,
        candidates=adverse,
        known={record_id: records[record_id] for record_id in authorities if record_id in records},
        links=collect_reporter_credentials((*adverse, *dependency_records.values()), records.get),
    )


def read_bundle_without_roots(
    data: bytes, edition: Edition = Edition.FOURTH
) -> tuple[_Records, dict[bytes, Governance]]:
    """Read a bundle that is already trusted, and return its records and each epoch's compiled policies.

    The policies are compiled under the rules of the protocol edition `edition`. This function doesn't compare roots,
    check permits against their votes, or re-evaluate votes.

    Raises:
        `DecodeError`, `VerificationError`: if an epoch or record is malformed, missing, unneeded, or fails
            verification.
    """
    bundle = decode_bundle(data)
    epochs = {state.id: state for state in _verify_bundle_epochs(bundle)}
    record_set = _verify_records(bundle, epochs.values())
    records = _require_exact_dependencies(bundle, record_set, epochs)
    compiled = {
        epoch_id: record_set.compile_governance(state, (b"", edition)) for epoch_id, state in epochs.items()
    }
    return records, {
        epoch_id: governance for epoch_id, governance in compiled.items() if governance is not None
    }


def _reevaluate_vote(
    vote: VerifiedRecord[Vote], records: _Records, governance: Governance, evaluation_cache: _EvaluationCache
) -> None:
    """Re-evaluate one vote, and raise `VerificationError` unless the signed vote matches the result."""
    body = vote.body
    if not isinstance(records[body.intent].body, Intent) or not isinstance(
        records[body.ask].body, VoteRequest
    ):
        raise VerificationError(
            "vote_wrong", "the vote does not refer to a valid intent and vote request", vote.id
        )
    key = (body.intent, body.ask, body.epoch, body.engine, body.adverse)
    if key not in evaluation_cache:
        context = build_vote_context(vote, records, governance)
        evaluation = evaluate_vote_request(context)
        if isinstance(evaluation, EvaluationFault):
            raise VerificationError("judgement_fault", evaluation.code, vote.id)
        evaluation_cache[key] = (context, evaluation, build_vote_body(context, evaluation))
    context, evaluation, expected = evaluation_cache[key]
    if encode(msgspec.structs.replace(expected, salt=body.salt)) == vote.record.body_bytes:
        return
    # The vote may still be correct even though its bytes differ, for example if it has a field that this version
    # doesn't know.
    differing_fields = list_differing_vote_fields(context, evaluation, vote)
    if differing_fields:
        raise VerificationError(
            "judgement_differs",
            f"re-evaluating the vote of {vote.member} gave a different result for: {', '.join(differing_fields)}",
            vote.id,
        )


def list_differing_vote_fields(
    context: EvaluationContext, evaluation: Evaluation, vote: VerifiedRecord[Vote]
) -> tuple[str, ...]:
    """Return the names of the fields in which a signed vote is not byte-identical to the given evaluation."""
    body = build_vote_body(context, evaluation)
    return tuple(
        name
        for name in ("judgements", "adverse", "working", "expires", "engine", "epoch", "scope")
        if encode({"value": getattr(body, name)}) != encode({"value": getattr(vote.body, name)})
    )


def _describe_target(record: AnyRecord, records: _Records, epochs: _Epochs) -> dict[str, str]:
    body = record.body
    description = {"id": record.id.hex(), "kind": record.header.kind, "member": record.member}
    if isinstance(body, MaterializationRecord):
        description |= {"asset": body.asset, "partition": body.partition}
    if record.header.governance is not None:
        description["tier"] = str(record.header.governance.tier)
    if isinstance(body, MisbehaviorProof):
        certificates = [
            certificate.body for certificate in filter_by_body_type(NodeCertificate, records.values())
        ]
        forked_log = verify_fork_proof(body, certificates)
        accused = (
            get_accused_members(body) if forked_log is None else [get_member_id(forked_log.certificate.node)]
        )
        description |= {"rule": body.rule, "accused": ", ".join(sorted(accused))}
    if record.header.outcome is not None:
        description["outcome"] = record.header.outcome
    decision = records[body.permit].body if isinstance(body, MaterializationRecord | Start) else body
    if isinstance(decision, Permit | Refusal):
        description["epoch"] = str(epochs[decision.epoch].number)
    return description
