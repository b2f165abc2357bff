"""Repairs a node's records after a crash that left them written in only some of a step's coalitions.

Each coalition has its own database, and no transaction spans two. The repair copies missing records of started work,
versions, and check results. It also withdraws undecided intents that their steps can no longer use.

Copying is safe because the node validates a request in all coalitions before it writes to any. If one database has a
record, the others should therefore have a matching one.

The node runs the repair before it serves any request, and whenever it opens a coalition.

Spec: docs/spec/crossing.md section 4.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import count, islice, permutations
from typing import Any, Final

import structlog

from comity.attestation.evaluation.passed_checks import ASSET_CHECK
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import (
    CheckRequest,
    DiscardRequest,
    MaterializationRequest,
    StartRequest,
    WithheldData,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.invalidation import group_check_results, propagate_invalidation
from comity.node.derived_state.versions import list_intent_execution_records, list_writer_verifications
from comity.node.intents.deciding import decisions, intent_submission
from comity.node.intents.execution import materializations, starts
from comity.node.intents.execution.verifications import record_check_result
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.store.rows import QUERY_ROWS_MAX
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, PartitionGroup, Start
from comity.protocol.serialization.body_decoding import DecodedRecord, decode_body
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.kinds import KIND_BY_BODY_TYPE
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

log = structlog.get_logger("comity.node")

RECENT_STEPS_MAX: Final = 64
"""Number of the most recent steps, and of the most recently checked versions, to compare in each store. A crash
interrupts only one request.
"""


@dataclass(frozen=True)
class _CoalitionStep:
    """A step's intent in one coalition, with the records of the work done under it."""

    core: CoalitionCore
    intent: VerifiedRecord[Intent]

    @cached_property
    def records(self) -> list[VerifiedRecord[Start | MaterializationRecord]]:
        """This organization's start and materialization records under all of the intent's permits, oldest first."""
        return list_intent_execution_records(self.core, self.intent.id)

    @cached_property
    def starts(self) -> dict[tuple[str, str, str], list[VerifiedRecord[Start]]]:
        """The start records keyed by asset, partition, and run, oldest first."""
        by_output: defaultdict[tuple[str, str, str], list[VerifiedRecord[Start]]] = defaultdict(list)
        for start in filter_by_body_type(Start, self.records):
            body = start.body
            partitions = (
                item.partition for group in self.get_partition_groups(body.asset) for item in group.items
            )
            for partition in filter(body.covers, partitions) if body.last else (body.partition,):
                by_output[body.asset, partition, body.run.run].append(start)
        return dict(by_output)

    def get_partition_groups(self, asset: str) -> list[PartitionGroup]:
        return [group for group in self.intent.body.classes if group.asset == asset]

    def is_version_missing(self, asset: str, partition: str) -> bool:
        """Check whether this coalition's intent lists an output partition that has no committed version yet."""
        positions = (
            (group, group.find_partition_index(partition)) for group in self.get_partition_groups(asset)
        )
        generations = (group.items[index].generation for group, index in positions if index is not None)
        slots = ((self.intent.member, asset, partition, generation) for generation in generations)
        return any(not self.core.record_set.get_committed_version_ids(slot) for slot in slots)


def repair_coalition_stores(core: CoalitionCore) -> None:
    """Bring a node's open coalitions into agreement by writing the records that only some of them have.

    This runs on the worker thread.
    """
    cores = list(core.coalitions) if core.coalitions.has_multiple and not core.is_disk_reverted else []
    steps: dict[frozenset[bytes], list[_CoalitionStep]] = {}
    for coalition in cores:
        _try_repair(coalition, "intent", partial(_withdraw_stranded_intents, coalition))
        _try_repair(coalition, "start", partial(steps.update, _iter_unfinished_steps(coalition)))
    for coalition_steps in steps.values():
        for source, other in permutations(coalition_steps, 2):
            _try_repair(other.core, "actuation", partial(_repair_versions, source, other))
            _try_repair(other.core, "actuation", partial(_repair_discards, source, other))
        for other in coalition_steps[1:]:
            _try_repair(other.core, "start", partial(_repair_starts, coalition_steps[0], other))
    for coalition in cores:
        _try_repair(coalition, "observation", partial(_repair_checks, coalition))


def _try_repair(core: CoalitionCore, kind: str, repair: Callable[[], object]) -> None:
    """Run one repair and log any failure, so that it stops neither the other repairs nor the node."""
    try:
        repair()
    except Exception as exc:  # noqa: BLE001  # a corrupt store may contain anything
        log.warning("twin_missing", name=core.name, kind=kind, detail=str(exc))


def _log_repair(core: CoalitionCore, kind: str, asset: str) -> None:
    log.info("twin_written", name=core.name, kind=kind, asset=asset)


def _load_recent_own_records[B: CanonicalStruct](
    core: CoalitionCore, body_type: type[B]
) -> list[DecodedRecord[B]]:
    """Load this organization's most recent records of one kind, without verifying them again."""
    records = core.store.find_by_kind(
        KIND_BY_BODY_TYPE[body_type], coalition=core.coalition, member=core.identity.member
    )
    return [DecodedRecord(record, decode_body(record, body_type)) for record in records if record.body_bytes]


def _withdraw_stranded_intents(core: CoalitionCore) -> None:
    """Withdraw the undecided intents of multi-coalition steps that can no longer use them.

    A step can't use its intent in any of these cases:

    - The step was submitted to only some of its coalitions.
    - The step has already started under another coalition's permit.
    - The step was refused.
    """
    for tracked in core.requester.list_active_intents():
        intent = tracked.intent.id
        others = [
            (other, i, other.store.get_intent(i))
            for other, i in list_linked_intents(core, intent)
            if i != intent
        ]
        if tracked.status not in UNDECIDED_STATUSES or not others:
            continue
        if any(row is None for *_, row in others):
            # The missing intent may be in a coalition that isn't open.
            if not core.coalitions.unavailable:
                intent_submission.withdraw_intent(core, intent)
        elif any(intent_submission.has_work_started(other, i) for other, i, _ in others):
            intent_submission.withdraw_intent(core, intent)
        elif all(row is not None and row.status in ("refused", "withdrawn") for *_, row in others):
            decisions.resolve_step_decision(core, intent)


def _iter_unfinished_steps(core: CoalitionCore) -> Iterator[tuple[frozenset[bytes], list[_CoalitionStep]]]:
    """Yield the recent multi-coalition steps that have an output not committed in one of their coalitions."""
    written = [
        (r.body.intent, r.body.asset, r.body.partition)
        for r in _load_recent_own_records(core, MaterializationRecord)
    ]
    started = [
        (r.body.intent, r.body.asset, r.body.last or r.body.partition)
        for r in _load_recent_own_records(core, Start)
    ]
    for newest in (written, started):
        outputs: defaultdict[bytes, set[tuple[str, str]]] = defaultdict(set)
        for intent, asset, partition in newest:
            outputs[intent].add((asset, partition))
        for intent, asset_partitions in islice(outputs.items(), RECENT_STEPS_MAX):
            linked = list_linked_intents(core, intent)
            intents = ((other, other.record_set.get(i, Intent)) for other, i in linked if len(linked) > 1)
            coalition_steps = [
                _CoalitionStep(other, record) for other, record in intents if record is not None
            ]
            if len(coalition_steps) > 1 and any(
                step.is_version_missing(*asset_partition)
                for step in coalition_steps
                for asset_partition in asset_partitions
            ):
                yield frozenset(i for _, i in linked), coalition_steps


def _find_counterpart_start(
    other: _CoalitionStep, source: _CoalitionStep, version: MaterializationRecord
) -> str:
    """Given a version recorded in one coalition, find a second coalition's record that work on it started.

    The second coalition (`other`) is missing the version's materialization record. Writing that record requires the ID
    of the start record, which this function returns. The start record is chosen in the same way as in
    `node/intents/execution/materializations.py`.
    """
    start_record = source.core.record_set.get(version.start, Start)
    counterparts = (
        other.starts.get((version.asset, version.partition, start_record.body.run.run))
        if start_record
        else None
    )
    if not counterparts:
        raise RequestRefusedError(
            "start_unknown",
            "Cannot restore a missing record in one of the step's coalitions. That coalition has no start"
            f" record for {version.asset}, which would show that the step began work on it.",
        )
    return counterparts[-1].id.hex()


def _repair_versions(source: _CoalitionStep, other: _CoalitionStep) -> None:
    committed = (
        record
        for record in filter_by_body_type(MaterializationRecord, source.records)
        if record.header.outcome == "promoted"
    )
    missing = [
        record for record in committed if other.is_version_missing(record.body.asset, record.body.partition)
    ]
    # An intent lists each asset after the assets that it is derived from.
    order = [group.asset for group in source.intent.body.classes]
    for asset in sorted({version.body.asset for version in missing}, key=order.index):
        versions = [version for version in missing if version.body.asset == asset]
        withheld = _load_withheld_rows(source, asset)
        requests = [
            _build_materialization_request(v.body, other, _find_counterpart_start(other, source, v.body))
            for v in versions
        ]
        materializations.record_counterpart_materializations(
            other.core, [replace(f, withheld=withheld.get(f.partition, [])) for f in requests]
        )
        _log_repair(other.core, "actuation", asset)
        for version in versions:
            propagate_invalidation(source.core, version)


def _build_materialization_request(
    version: MaterializationRecord, other: _CoalitionStep, start: str
) -> MaterializationRequest:
    content = version.content
    return MaterializationRequest(
        other.intent.id.hex(),
        start,
        version.asset,
        content.digest.hex(),
        content.size,
        content.media_type,
        version.partition,
        content.rows,
        columns=list(map(unescape_column_name, content.columns)),
        duration_ms=version.metering.duration_ms,
        bound_by=content.bound_by or "",
        subjects=(version.subjects or b"").hex(),
        pseudonym_keys=list(version.pseudonym_keys),
        signature=version.signature,
        seal=version.seal or b"",
        salted=content.salted,
        shared_digest=version.shared.digest.hex() if version.shared is not None else "",
        shared_size=version.shared.size if version.shared is not None else 0,
    )


def _load_withheld_rows(source: _CoalitionStep, asset: str) -> dict[str, list[WithheldData]]:
    """Return, by partition, the rows that obligations withheld from an asset's versions under an intent."""
    by_partition: defaultdict[str, list[WithheldData]] = defaultdict(list)
    for skip in count(0, QUERY_ROWS_MAX):
        page = source.core.store.list_withheld(asset, skip=skip, limit=QUERY_ROWS_MAX)
        for row in (row for _, row in page if row.intent == source.intent.id):
            by_partition[row.partition].append(
                WithheldData(row.obligation, row.column, row.rows, list(row.values))
            )
        if not page or page[-1][0] < source.intent.header.at:
            break
    return by_partition


def _repair_discards(source: _CoalitionStep, other: _CoalitionStep) -> None:
    def list_staged_records(
        step: _CoalitionStep,
    ) -> list[tuple[tuple[str, str, bytes], VerifiedRecord[MaterializationRecord]]]:
        records = (
            record
            for record in filter_by_body_type(MaterializationRecord, step.records)
            if record.header.outcome == "staged"
        )
        return [((r.body.asset, r.body.partition, r.body.content.digest), r) for r in records]

    staged_counts = Counter(key for key, _ in list_staged_records(other))
    for key, record in list_staged_records(source):
        staged_counts[key] -= 1
        verdict = next(iter(list_writer_verifications(source.core, record)), None)
        if staged_counts[key] >= 0 or verdict is None or not other.is_version_missing(*key[:2]):
            continue
        request = _build_materialization_request(
            record.body, other, _find_counterpart_start(other, source, record.body)
        )
        content = (
            request.intent,
            request.start,
            request.asset,
            request.digest,
            request.size,
            request.media_type,
        )
        causes = list(map(convert_cause_to_reason, verdict.body.checks))
        has_passed = verdict.header.outcome == "passed"
        materializations.record_counterpart_discard(
            other.core,
            DiscardRequest(*content, causes, request.partition, request.rows, passed=has_passed),
            salted=request.salted,
        )
        _log_repair(other.core, "actuation", request.asset)


def _repair_starts(first: _CoalitionStep, other: _CoalitionStep) -> None:
    """Copy the records that a step started work from the step's first coalition to a coalition that lacks them.

    The records are missing because the node crashed while it was handling the step's request to start. The step never
    got a response, so it never began the work.
    """
    finished_starts = {
        record.body.start for record in first.records if isinstance(record.body, MaterializationRecord)
    }
    missing: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for (asset, partition, run), start_records in first.starts.items():
        counterparts = other.starts.get((asset, partition, run), [])
        is_behind = len(counterparts) < len(start_records) and all(
            counterpart.header.at <= start_records[-1].header.at for counterpart in counterparts
        )
        if (
            is_behind
            and start_records[-1].id not in finished_starts
            and other.is_version_missing(asset, partition)
        ):
            missing[asset, run].append(partition)
    runs = sorted({run for *_, run in first.starts})
    for (asset, run), (partition, *also) in missing.items():
        starts.replicate_start(
            other.core, StartRequest(other.intent.id.hex(), asset, partition, run, runs, also=also)
        )
        _log_repair(other.core, "start", asset)


def _repair_checks(core: CoalitionCore) -> None:
    """Copy asset check results that a crash left recorded in only some of a version's coalitions.

    For each check, the latest result is copied to any coalition that has fewer results for that check.
    """
    results = (
        record.header
        for record in _load_recent_own_records(core, Observation)
        if record.body.claim == ASSET_CHECK
    )
    for version in islice(dict.fromkeys(i for header in results for i in header.subject), RECENT_STEPS_MAX):
        record = core.record_set.get(version, MaterializationRecord)
        if record is None:
            continue
        for other, counterpart in core.coalitions.find_counterpart_records(core, record):
            counterpart_checks = group_check_results(other, counterpart)
            for check, observations in group_check_results(core, record).items():
                if (
                    last := _find_latest_unmatched_result(observations, counterpart_checks.get(check, []))
                ) is not None:
                    severity: Any = last.body.parameters.get("severity", "error")
                    partition = counterpart.body.partition
                    passed = last.header.outcome == "passed"
                    record_check_result(
                        other,
                        CheckRequest(
                            counterpart.body.asset, counterpart.id.hex(), check, passed, partition, severity
                        ),
                    )
                    _log_repair(other, "observation", counterpart.body.asset)


def _find_latest_unmatched_result(
    results: Sequence[VerifiedRecord[Observation]], counterparts: Sequence[VerifiedRecord[Observation]]
) -> VerifiedRecord[Observation] | None:
    """Return the newest result of an asset check that one coalition has and another coalition lacks.

    `results` comes from the first coalition, and `counterparts` from the second. Results are compared by counting each
    outcome. For example, the second coalition lacks a failure if it has fewer failures than the first.

    Return `None` if the second coalition lacks nothing, or if it already has a later result.
    """
    surplus = Counter(check.header.outcome for check in results) - Counter(
        counterpart.header.outcome for counterpart in counterparts
    )
    last = max((r for r in results if r.header.outcome in surplus), key=lambda r: r.header.at, default=None)
    return (
        last
        if last is not None and all(counterpart.header.at <= last.header.at for counterpart in counterparts)
        else None
    )
