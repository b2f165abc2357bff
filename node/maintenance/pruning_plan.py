"""Implements `comity node prune`, which removes records of past decisions that a node no longer needs.

Only records older than a cutoff date are removed. The following are retained regardless of age:

- The dependencies of current versions, of their predecessors, and of records newer than the cutoff. Records that refer
  to any of these are retained too.
- Credentials, policies, and other governance records, including revocations and similar objections to other records.
- Every materialization record, because each version number may be used only once.
- Code reviews and authorship records that have not expired.
- Every record of a copy that a partner received.
- A partition's newest versions, if they are awaiting approval to be copied to a partner.
- Revoked vouchers, so that audit reports can show which vouchers were revoked.
- Every record showing that someone viewed the rows of an output.
- Every record of a change to how policies are enforced, such as starting audit mode.
- The ID of each record in the log.
- Launch tickets, and the intents submitted under any ticket that can still be used.

Old permits, vote requests, and votes are safe to remove. They expire within an hour, so nobody can reuse them
afterward.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Final

from comity.attestation.evaluation.certifications import CERTIFIED
from comity.attestation.state_machines.invalidation import ROLLBACK_DEPTH_MAX
from comity.attestation.state_machines.releases import COPY_DECLINED, COPY_WAITS, RELEASED_TO
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.clock import SystemClock
from comity.node.store.record_removal import StorePruner
from comity.node.store.rows import get_record_log
from comity.protocol.bodies.control_changes import CONTROL_CLAIMS_BY_SUBJECT, get_int_parameter
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM
from comity.protocol.bodies.delivery_attempts import ATTEMPT_CLAIMS
from comity.protocol.bodies.execution import LaunchTicket, MaterializationRecord, Observation
from comity.protocol.bodies.recipient_changes import RECIPIENT_CLAIM
from comity.protocol.bodies.recipient_entries import RECIPIENT_ENTRY_CLAIM
from comity.protocol.decision_inputs.code_reviews import OUTCOMES
from comity.protocol.decision_inputs.record_dependencies import iter_transitive_dependencies
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import DecodedRecord, try_decode_record
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import list_kinds_with_trait

VALID_VERSIONS_RETAINED: Final = 2
"""Number of valid versions to retain for each partition. If the current version is rolled back later, its predecessor
takes its place.
"""
RECORD_CACHE_SIZE: Final = 65_536
"""Number of records to cache while tracing dependencies."""
_NEVER_PRUNED_KINDS: Final = list_kinds_with_trait("never_pruned")
_RETRACTED_OUTCOMES: Final = frozenset({"rolled_back", "quarantined"})

OnPruneProgress = Callable[[str, int], object]
"""A callback that receives the current stage and the number of records processed in it."""


@dataclass(slots=True)
class PruningPlan:
    """The old records that pruning will remove, and counts of what it will retain.

    Attributes:
        records: The number of records to remove.
        decisions: The number of intents to remove.
        bytes: The total size of the records to remove.
        retained_intents: The number of old intents that are retained.
        versions: For each asset, the number of old versions that are retained because they are current or are ancestors
            of newer versions.
        controls: The records of changes to how policies are enforced, such as starting audit mode.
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
    """Open a node's store for pruning.

    Raises:
        `ConfigError`: if the node has no store yet.
        `StoreError`: if the disk fails.
    """
    if not path.is_file():
        raise ConfigError(f"The store {path} doesn't exist yet, so there is nothing to prune.")
    return StorePruner(path)


def plan_pruning(
    store: StorePruner, before: int, progress: OnPruneProgress = lambda _text, _done: None
) -> PruningPlan:
    """Find the records older than `before` that the node no longer needs, without changing anything."""
    needed = _find_needed_record_ids(store, before, progress)
    newest = store.find_latest_rows()
    now = SystemClock().now()
    plan = PruningPlan(before)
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
    """Remove the records in a pruning plan, and return whether their disk space was reclaimed.

    Args:
        sign: A callback that signs and durably stores a record saying that pruning took place. It receives details such
            as the cutoff and the number of records, and is called before anything is removed.
    """
    if plan.rows:
        count, end = store.count_leaves_for_rows(plan.rows)
        keys = store.locked_store.node_keys if store.locked_store is not None else ()
        signed = (
            try_decode_record(record, Observation) for record in plan.controls if record.header.key in keys
        )
        own_controls = [control for control in signed if control]
        # A record that is missing but was never pruned may have been a control change, so count it as one.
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
    """Return the IDs of all records that current versions, or records newer than the cutoff, depend on."""

    @lru_cache(maxsize=RECORD_CACHE_SIZE)
    def find(record_id: bytes) -> DecodedRecord[CanonicalStruct] | None:
        record = store.get(record_id)
        # Governance records are always retained and have no dependencies. An erased body doesn't refer to any records.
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
    """Yield the IDs of the versions of a partition that pruning must retain, newest first.

    Normally, the newest `VALID_VERSIONS_RETAINED` versions are retained. Rolled-back and quarantined versions don't
    count toward that number.

    If any retained version has had to wait for export approval, at least `ROLLBACK_DEPTH_MAX` versions are retained.
    The reason is that an older version may still be waiting, or may be the last one that was approved.
    """
    valid_count = 0
    version = newest
    seen = 0
    has_results = False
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
    """Check whether an intent was submitted under a launch ticket that hasn't expired.

    Such an intent must be retained, because it proves that the ticket has been used.
    """
    tickets = (try_decode_record(store.get(subject), LaunchTicket) for subject in intent.header.subject)
    return any(ticket is not None and ticket.body.not_after >= now for ticket in tickets)


def _is_observation_still_needed(observation: SignedRecord, now: int) -> bool:
    """Check whether pruning must retain an `observation`, a general-purpose kind of signed record.

    The record is retained if it is any of the following:

    - A record that a version was copied to a partner, or that such a copy was declined.
    - A record that an export was delivered, or that a share's recipients changed.
    - A record that someone viewed a version.
    - An unexpired code review, authorship record, or certification.
    """
    record = try_decode_record(observation, Observation)
    return record is not None and (
        record.body.claim
        in (
            RELEASED_TO,
            COPY_DECLINED,
            DELIVERY_CLAIM,
            PREVIEW_CLAIM,
            RECIPIENT_CLAIM,
            RECIPIENT_ENTRY_CLAIM,
            *ATTEMPT_CLAIMS,
        )
        or (record.body.claim in (*OUTCOMES, CERTIFIED) and now < record.body.not_after)
    )


def _read_asset_id(actuation: SignedRecord) -> str:
    version = try_decode_record(actuation, MaterializationRecord)
    return version.body.asset if version is not None else ""
