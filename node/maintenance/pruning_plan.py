"""`comity node prune`: decides which records of past decisions a node no longer needs, and removes them.

These records stay:

- everything that a standing version, the version before it, or a newer record depends on, and every record about these;
- all governance records: authority, policies, and every record that counts against another;
- every actuation, because a slot is filled only once;
- statements about code that have not ended;
- every record of a copy that a partner got, and the newest versions of a slot whose copies wait for approvals;
- revoked vouchers, without which a report cannot show their revocation;
- every look at the rows of a result;
- every change of control, and the id of each record in the log;
- launch tickets, and intents under a ticket that can still be used.

Permits, asks and votes are valid for an hour at most, so nobody can use an old one again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Final

from comity.attestation.state_machines.invalidation import ROLLBACK_DEPTH_MAX
from comity.attestation.state_machines.releases import COPY_DECLINED, COPY_WAITS, RELEASED_TO
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.clock import SystemClock
from comity.node.store.record_removal import StorePruner
from comity.node.store.rows import get_record_log
from comity.protocol.bodies.control_changes import CONTROL_CLAIMS_BY_SUBJECT, get_int_parameter
from comity.protocol.bodies.execution import LaunchTicket, MaterializationRecord, Observation
from comity.protocol.decision_inputs.code_reviews import OUTCOMES
from comity.protocol.decision_inputs.record_dependencies import iter_transitive_dependencies
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import DecodedRecord, try_decode_record
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import list_kinds_with_trait

VALID_VERSIONS_RETAINED: Final = 2
"""Versions of each slot that stay. If the standing version is rolled back later, the one before it takes its place."""
RECORD_CACHE_SIZE: Final = 65_536
"""Records in memory while the search goes through what depends on what."""
_NEVER_PRUNED_KINDS: Final = list_kinds_with_trait("never_pruned")
_RETRACTED_OUTCOMES: Final = frozenset({"rolled_back", "quarantined"})

OnPruneProgress = Callable[[str, int], object]
"""Receives the current stage, and the number of records that it has gone through."""


@dataclass(slots=True)
class PruningPlan:
    """The old records that go, and the old versions that stay.

    Attributes:
        records, decisions, bytes: how many records and intents go, and the size of the records.
        stay: how many old intents stay.
        versions: by asset, how many old versions stay, because they stand or newer versions descend from them.
        controls: the records with the subject of a change of control.
    """

    before: int = 0
    records: int = 0
    decisions: int = 0
    bytes: int = 0
    retained_intents: int = 0
    versions: Counter[str] = field(default_factory=Counter[str])
    rows: list[int] = field(default_factory=list[int], repr=False)
    controls: list[SignedRecord] = field(default_factory=list[SignedRecord], repr=False)


def open_store(path: Path) -> StorePruner:
    """Open the store of a node.

    Raises:
        ConfigError: the node has no store yet.
        StoreError: the disk failed.
    """
    if not path.is_file():
        raise ConfigError(f"The store {path} doesn't exist yet, so there is nothing to prune.")
    return StorePruner(path)


def plan_pruning(
    store: StorePruner, before: int, progress: OnPruneProgress = lambda _text, _done: None
) -> PruningPlan:
    """Find the records from before a time that the node no longer needs. Nothing is changed."""
    needed = _find_needed_record_ids(store, before, progress)
    newest, now, plan = store.find_latest_rows(), SystemClock().now(), PruningPlan(before)
    for done, (row, record) in enumerate(store.iter_records()):
        if done % 1_000 == 0:
            progress("looking for old records", done)
        header = record.header
        if not CONTROL_CLAIMS_BY_SUBJECT.keys().isdisjoint(header.subject):
            plan.controls.append(record)
            continue
        if header.at >= before or get_record_log(record) == "governance":
            continue
        related_ids = {record.id, *header.subject}
        if related_ids & needed:
            plan.retained_intents += header.kind == "intent"
            if record.id in needed and header.kind == "actuation" and header.outcome == "promoted":
                plan.versions[_read_asset_id(record)] += 1
            continue
        if (
            row in newest
            or header.kind in _NEVER_PRUNED_KINDS
            or (header.kind == "intent" and _has_usable_launch_ticket(store, record, now))
            or (
                header.kind == "voucher"
                and store.find_records_about_version(record.id, "revocation", str(header.member))
            )
            or (header.kind == "observation" and _is_observation_still_needed(record, now))
        ):
            continue
        plan.rows.append(row)
        plan.records += 1
        plan.decisions += header.kind == "intent"
        plan.bytes += len(record.header_bytes) + len(record.body_bytes or b"")
    return plan


def execute_pruning_plan(
    store: StorePruner, plan: PruningPlan, sign: Callable[[Mapping[str, int]], object]
) -> bool:
    """Remove the records of a plan. Returns whether the disk got its space back.

    Args:
        sign: writes the record `pruned` with some parameters, durably.
    """
    if plan.rows:
        count, end = store.count_leaves_for_rows(plan.rows)
        keys = store.locked_store.node_keys if store.locked_store is not None else ()
        signed = (
            try_decode_record(record, Observation) for record in plan.controls if record.header.key in keys
        )
        own_controls = [control for control in signed if control]
        # A record that is missing without a pruning may have been a change of control.
        missing = store.count_missing_records(
            max([0, *(get_int_parameter(c.body.parameters, "position") for c in own_controls)])
        )
        sign(
            {
                "before": plan.before,
                "records": count,
                "position": end,
                "controls": len(own_controls) + missing,
            }
        )
        store.save_prune_cutoff(plan.before)
    store.remove(plan.rows)
    store.remove_orphans()
    return store.compact()


def _find_needed_record_ids(store: StorePruner, before: int, progress: OnPruneProgress) -> set[bytes]:
    """The ids of all records that standing versions and newer records depend on."""

    @lru_cache(maxsize=RECORD_CACHE_SIZE)
    def find(record_id: bytes) -> DecodedRecord[CanonicalStruct] | None:
        record = store.get(record_id)
        # All governance records stay, and depend on no other records. An erased body names no records.
        return (
            try_decode_record(record, CanonicalStruct)
            if record is not None and get_record_log(record) != "governance"
            else None
        )

    newer = (record.id for _, record in store.iter_records() if record.header.at >= before)
    current_versions = (
        version for head in store.list_head_ids() for version in _iter_retained_versions(store, head)
    )
    needed: set[bytes] = set()
    for record_id, _ in iter_transitive_dependencies((*newer, *current_versions), find):
        needed.add(record_id)
        if len(needed) % 1_000 == 0:
            progress("tracing the lineage of newer versions", len(needed))
    return needed


def _iter_retained_versions(store: StorePruner, newest: bytes) -> Iterator[bytes]:
    """The versions of a slot from its newest one back, until `VALID_VERSIONS_RETAINED` of them were not taken back.

    If one of them waited for approval, go `ROLLBACK_DEPTH_MAX` back: these may still wait, or be the last approved one.
    """
    valid_count, version, seen, has_results = 0, newest, 0, False
    while version and (valid_count < VALID_VERSIONS_RETAINED or (has_results and seen <= ROLLBACK_DEPTH_MAX)):
        yield version
        record = try_decode_record(store.get(version), MaterializationRecord)
        if record is None:
            return
        retractions = store.find_records_about_version(version, "actuation", record.member)
        valid_count += not any(retraction.header.outcome in _RETRACTED_OUTCOMES for retraction in retractions)
        observations = (
            try_decode_record(r, Observation)
            for r in store.find_records_about_version(version, "observation", record.member)
        )
        has_results |= any(
            observation is not None and observation.body.claim == COPY_WAITS for observation in observations
        )
        seen += 1
        version = record.body.previous or b""


def _has_usable_launch_ticket(store: StorePruner, intent: SignedRecord, now: int) -> bool:
    """Whether an intent is under a launch ticket that can still be used. It shows that the ticket was used."""
    tickets = (try_decode_record(store.get(subject), LaunchTicket) for subject in intent.header.subject)
    return any(ticket is not None and ticket.body.not_after >= now for ticket in tickets)


def _is_observation_still_needed(observation: SignedRecord, now: int) -> bool:
    """Whether an observation is about copies, or is a statement about code that has not ended."""
    record = try_decode_record(observation, Observation)
    return record is not None and (
        record.body.claim in (RELEASED_TO, COPY_DECLINED, PREVIEW_CLAIM)
        or (record.body.claim in OUTCOMES and now < record.body.not_after)
    )


def _read_asset_id(actuation: SignedRecord) -> str:
    version = try_decode_record(actuation, MaterializationRecord)
    return version.body.asset if version is not None else ""
