"""The doctor's list of the worker tokens and trusted workloads that can write each export.

The list is based on each worker's scope, so it is an upper bound: a rule may still refuse the worker's step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import product
from typing import Final

from comity.node.client import NodeError
from comity.node.client.audit_mode_file import read_audit_mode_patterns
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.derived_state.export_entries import is_export_entry, is_retired
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_ok_finding,
    build_skipped_finding,
)
from comity.node.maintenance.doctor_node import fetch_exports
from comity.node.node_dir.worker_tokens import WorkerToken, list_tokens
from comity.protocol.bodies.governance import Policy
from comity.protocol.errors import ComityError
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import (
    PRODUCTION,
    are_patterns_overlapping,
    is_pattern_within,
    sha256,
)
from comity.protocol.serialization.name_escaping import AssetName

CHECK: Final = "export_writers"
EXPORTS_SHOWN_MAX: Final = 5
"""The number of exports that fit in a readable line. The JSON output lists all of them."""


@dataclass(frozen=True, slots=True)
class ExportWritersFinding(DoctorFinding):
    """A group of exports that the same workers can write.

    Attributes:
        exports: Asset IDs, and the patterns of policy entries under which a worker could create an export.
        tokens: The names of the worker tokens.
        workloads: The names of the trusted workloads.
    """

    exports: tuple[str, ...] = ()
    tokens: tuple[str, ...] = ()
    workloads: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _ExportPattern:
    """An export's ID or pattern, and the patterns of the policy entries that take precedence over it."""

    pattern: str
    earlier: tuple[str, ...] = ()

    def overlaps(self, scope: str) -> bool:
        """Check whether the pattern `scope` matches one of these exports."""
        if not are_patterns_overlapping(self.pattern, scope):
            return False
        common = _intersect_patterns(self.pattern, scope)
        return not any(is_pattern_within(common, earlier) for earlier in self.earlier)


def check_export_writers(context: DoctorContext) -> list[DoctorFinding]:
    """List the workers that can write each export in production, grouping the exports that have the same writers."""
    if not context.is_responding or context.file is None:
        return [build_skipped_finding(CHECK, "Requires a running node and a valid coalition file.")]
    try:
        workers = [worker for worker in list_tokens(context.home) if _is_writer(worker, context.clock.now())]
        audit_mode = read_audit_mode_patterns(context.home.path)
        exports = [_ExportPattern(export.asset) for export in fetch_exports(context).exports]
        exports += _iter_policy_exports(context.file, context.responses["status"]["member"])
    except (NodeError, ComityError) as exc:
        return [build_skipped_finding(CHECK, f"Can't list the workers that can write exports: {exc}")]
    writers = defaultdict[str, set[WorkerToken]](set)
    for export in exports:
        # The node doesn't check the scope of a step that is in audit mode.
        is_unchecked = audit_mode.covers(export.pattern)
        writers[export.pattern].update(
            worker for worker in workers if is_unchecked or any(map(export.overlaps, worker.assets))
        )
    groups = defaultdict[frozenset[WorkerToken], list[str]](list)
    for name in sorted(writers):
        groups[frozenset(writers[name])].append(name)
    findings = [_build_finding(names, group) for group, names in groups.items()]
    return findings or [build_ok_finding(CHECK, "This organization has no exports.")]


def _is_writer(worker: WorkerToken, now: int) -> bool:
    is_accepted = now < worker.ends if worker.trust is None else not worker.trust.is_pending
    return is_accepted and not worker.read_only and worker.realm == PRODUCTION


def _iter_policy_exports(file: CoalitionFile, member: str) -> Iterator[_ExportPattern]:
    """Yield a member's export entries, because the node lists an export only after a step has tried to write it."""
    epoch = decode_epoch(file.epochs[-1])
    namespaces = [f"{name}/**" for entry in epoch.members if entry.id == member for name in entry.namespaces]
    for record in file.get_records_by_kind("policy"):
        if not record.body_bytes or sha256(record.body_bytes) not in epoch.policies:
            continue
        entries = decode_body(record, Policy).assets
        patterns = tuple(entry.pattern for entry in entries)
        for (index, entry), namespace in product(enumerate(entries), namespaces):
            if not is_export_entry(entry) or is_retired(entry) or is_pooled_query_pattern(entry.pattern):
                continue
            if _ExportPattern(entry.pattern, patterns[:index]).overlaps(namespace):
                yield _ExportPattern(_intersect_patterns(entry.pattern, namespace), patterns[:index])


def _intersect_patterns(one: str, other: str) -> str:
    """Return the pattern of the assets that match both of two overlapping patterns."""
    left = one.split("/")
    right = other.split("/")
    common = list[str]()
    for index, (first, second) in enumerate(zip(left, right, strict=False)):
        if "**" in (first, second):
            return "/".join(common + (right if first == "**" else left)[index:])
        common.append(second if first == "*" else first)
    return "/".join(common)


def _build_finding(exports: list[str], writers: Iterable[WorkerToken]) -> DoctorFinding:
    workers = sorted(writers, key=lambda worker: worker.name)
    labels = ", ".join(f"{worker.name} ({'workload' if worker.trust else 'token'})" for worker in workers)
    names = ", ".join(AssetName.from_id(name).unescaped_path for name in exports[:EXPORTS_SHOWN_MAX])
    if len(exports) > EXPORTS_SHOWN_MAX:
        names += f", and {len(exports) - EXPORTS_SHOWN_MAX} more (pass --json to list all)"
    return ExportWritersFinding(
        CHECK,
        "ok",
        f"{labels or 'No worker'} can write: {names}",
        exports=tuple(exports),
        tokens=tuple(worker.name for worker in workers if worker.trust is None),
        workloads=tuple(worker.name for worker in workers if worker.trust is not None),
    )
