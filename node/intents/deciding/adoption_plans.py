"""Plans `comity adopt`: decides whether a record is current, its data can be adopted, or the asset must be rebuilt.

Replacing a record never removes protection, and an adoption never signs lineage that nobody observed. So the answer is
to rebuild wherever an owner, a class, a hash, or a failed check would be lost. The rows themselves are checked against
the permit afterward, in the pipeline's process (see `steps/enforcement/existing_data.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from graphlib import CycleError, TopologicalSorter
from typing import Final

from comity.node.access_checks.list_trust import needs_new_record
from comity.node.client.adoption_schemas import AdoptionCandidate, AdoptionPlan, ProjectGraph
from comity.node.client.export_schemas import OUTGOING
from comity.node.client.problems import RequestRefusedError, format_clause, format_truncated_list
from comity.node.client.stored_data_schemas import RecordGap
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import format_local_asset_name, require_governance, resolve_asset_id
from comity.node.derived_state.audited_classes import has_older_input
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.export_entries import UNREVIEWED
from comity.node.derived_state.exports import get_export_kind
from comity.node.derived_state.filter_lists import find_current_list_obligations, is_filter_list
from comity.node.derived_state.list_limits import find_list_limits
from comity.node.derived_state.record_gaps import (
    KnownWrites,
    find_record_gaps,
    remember_lost_writes,
)
from comity.node.derived_state.replaced_versions import ReplacedVersion, find_partner_writer
from comity.node.derived_state.source_lookup import remember_unrecorded_table
from comity.node.derived_state.unobserved_rows import remember_adopted_sources
from comity.node.derived_state.unrecorded_builds import has_unfinished_build, may_have_unrecorded_classes
from comity.node.derived_state.versions import find_original_version, is_adopted
from comity.node.node_dir.node_directory import NodeDirectory

_STANDARD_CLASSES: Final = frozenset({"internal", UNREVIEWED, OUTGOING})
"""The asset classes that only tell exports from other assets, and so say nothing about downstream data."""
_REBUILD: Final = "Materialize the asset again."
_CURRENT: Final = AdoptionPlan("current")


@dataclass(frozen=True, slots=True)
class _Origin:
    """What an asset's data may have inherited from the assets upstream of it, or passes on to its readers."""

    partners: frozenset[str] = frozenset()
    classes: frozenset[tuple[CoalitionCore, str]] = frozenset()
    """Asset classes, each with the coalition in which it applies."""
    is_untraced: bool = False
    is_uncompiled: bool = False
    assets: frozenset[str] = frozenset()

    def __or__(self, other: _Origin) -> _Origin:
        return _Origin(
            self.partners | other.partners,
            self.classes | other.classes,
            self.is_untraced or other.is_untraced,
            self.is_uncompiled or other.is_uncompiled,
            self.assets | other.assets,
        )


class AdoptionPlanner:
    """Plans the adoption of the assets of one project, in one environment."""

    def __init__(self, core: CoalitionCore, home: NodeDirectory, graph: ProjectGraph, realm: str) -> None:
        self._core = core
        self._home = home
        self._realm = realm
        self._parents = {
            resolve_asset_id(core, asset): {resolve_asset_id(core, name) for name in names if name != asset}
            for asset, names in graph.parents.items()
        }
        self._untraced = {resolve_asset_id(core, name) for name in graph.untraced}
        self._uncompiled = {resolve_asset_id(core, name) for name in graph.uncompiled}
        self._changed = {resolve_asset_id(core, name) for name in graph.changed}
        self._passed_on: dict[str, _Origin] = {}

    def plan_adoption(self, candidate: AdoptionCandidate) -> AdoptionPlan:
        """Decide what to do with one partition's stored data.

        Raises:
            `RequestRefusedError`: `governance_missing`, or `form_invalid` if the graph has a cycle.
        """
        core = self._core
        asset = resolve_asset_id(core, candidate.asset)
        known = KnownWrites.from_evidence(core, candidate.writes)
        remember_lost_writes(core, known, self._realm)
        replaced = ReplacedVersion.find(core, asset, candidate.partition, self._realm)
        has_same_rows = False
        if reason := self._explain_rollback(asset, candidate, replaced):
            return AdoptionPlan("rebuild", reason)
        if replaced is None:
            if candidate.relation is not None:
                remember_unrecorded_table(core, self._realm, asset, candidate.partition, candidate.relation)
            is_lost = (asset, candidate.partition) in known.lost_writes
            reason = f"A restore lost the record of its latest write. {_REBUILD}" if is_lost else ""
        else:
            is_match = _has_same_content(candidate, replaced)
            has_same_rows = is_match or candidate.is_compacted
            gaps = find_record_gaps(*replaced.records[0], known, only_blocking=has_same_rows)
            is_valid = not replaced.objections and not self._needs_refresh(asset, candidate, replaced)
            if is_valid and _is_current(candidate, replaced, gaps, is_match=is_match):
                return _CURRENT
            reason = _explain_kept_objection(candidate, replaced, has_same_rows=has_same_rows)
            if not reason and not has_same_rows:
                reason = _explain_lost_protection(candidate, replaced, gaps)
        if not reason and not has_same_rows:
            reason = self._explain_unrecorded_build(asset, candidate)
        if not reason and not has_same_rows:
            reason = self._explain_unknown_origin(asset, replaced, is_external=candidate.is_external)
        if reason:
            return AdoptionPlan("rebuild", reason)
        self._trace_ancestors(asset)
        remember_adopted_sources(core, asset, self._merge_parents(asset).assets)
        return AdoptionPlan("adopt", has_filter_lists=bool(find_current_list_obligations(core, asset)))

    def _needs_refresh(self, asset: str, candidate: AdoptionCandidate, replaced: ReplacedVersion) -> bool:
        """Check whether only a new record can tell the node that a filter list is still the latest."""
        if not candidate.has_subject or not is_filter_list(self._core, asset):
            return False
        # Adopting a list that a step writes doesn't read its source again, so it doesn't make the list younger.
        has_max_age = candidate.is_external and find_list_limits(self._core, asset).max_age_s is not None
        core, version = replaced.records[0]
        return has_max_age or needs_new_record(core, self._home, version)

    def _explain_rollback(
        self, asset: str, candidate: AdoptionCandidate, replaced: ReplacedVersion | None
    ) -> str:
        """Explain why data that may come from a rolled-back version can't be adopted, or return `""`."""
        if replaced is not None and _has_same_content(candidate, replaced):
            return ""
        newest = ReplacedVersion.find_rolled_back(self._core, asset, candidate.partition, self._realm)
        if newest is None:
            return ""
        return _explain_kept_objection(candidate, newest, has_same_rows=_has_same_content(candidate, newest))

    def _explain_unrecorded_build(self, asset: str, candidate: AdoptionCandidate) -> str:
        """Explain why a dbt model's table may have classes that its current code doesn't show, or return `""`."""
        if candidate.relation is None or candidate.is_external:
            return ""
        if self._realm == get_default_environment(self._core) and has_older_input(self._core, asset):
            return (
                "It was built in audit mode from a table whose older rows had other classes, so it may contain"
                f" classified data that its code doesn't show. {_REBUILD}"
            )
        if not may_have_unrecorded_classes(self._core, asset, self._realm):
            return ""
        return (
            "A build of it has started without recording a result, so it may contain classified data from other"
            f" code. {_REBUILD} An incremental model may need --full-refresh."
        )

    def _explain_unknown_origin(
        self, asset: str, replaced: ReplacedVersion | None, *, is_external: bool
    ) -> str:
        """Explain why an adoption would lack an owner or a class that a governed run would inherit, or return `""`."""
        self._trace_ancestors(asset)
        origin = self._merge_parents(asset)
        fix = "Have a governed step write it." if is_external else _REBUILD
        if partners := origin.partners - (replaced.partner_owners if replaced else set[str]()):
            return (
                f"It is derived from data of {format_truncated_list(sorted(partners))}, and no record of this asset"
                f" lists that owner. Only a governed run can record the ownership. {fix}"
            )
        classes = {name for _, name in origin.classes} - (replaced.data_classes if replaced else set[str]())
        if (origin.is_uncompiled or asset in self._uncompiled) and (export := self._all_exports.get(asset)):
            return (
                "A dbt macro may have renamed classified columns on their way to the export"
                f" {format_local_asset_name(self._core, export)}, and Comity hasn't seen the compiled SQL. {fix}"
                " Or build the project once in audit mode, and adopt it then."
            )
        is_untraced = origin.is_untraced or asset in self._untraced
        if (is_untraced or classes) and (export := self._open_exports.get(asset)):
            problem = (
                "It may contain renamed copies of classified columns"
                if is_untraced
                else f"It is derived from data of the class {min(classes)}, which an adoption can't inherit"
            )
            name = format_local_asset_name(self._core, export)
            return f"{problem}, and the export {name} has no allowlist. {fix} Or give {name} a `keep` allowlist first."
        return ""

    def _trace_ancestors(self, asset: str) -> None:
        """Work out what each upstream asset passes on, unless that is already known."""
        graph = dict[str, set[str]]()
        pending = list(self._parents.get(asset, ()))
        while pending:
            if (name := pending.pop()) not in graph and name not in self._passed_on:
                graph[name] = self._parents.get(name, set())
                pending += graph[name]
        try:
            order = [name for name in TopologicalSorter(graph).static_order() if name in graph]
        except CycleError as exc:
            raise RequestRefusedError("form_invalid", "The asset graph has a cycle.", 422) from exc
        for name in order:
            self._passed_on[name] = self._compute_passed_on(name)

    def _merge_parents(self, asset: str) -> _Origin:
        origin = _Origin()
        for parent in self._parents.get(asset, ()):
            origin |= self._passed_on[parent]
        # An asset inherits asset classes only in the coalitions whose policies assign it none.
        assigning = {core for core, _ in self._list_policy_classes(asset)}
        return replace(origin, classes=frozenset(pair for pair in origin.classes if pair[0] not in assigning))

    def _compute_passed_on(self, asset: str) -> _Origin:
        versions = list(self._iter_latest_versions(asset))
        inherited = self._merge_parents(asset)
        partners = {find_partner_writer(self._core, asset)}.union(*(each.partner_owners for each in versions))
        classes = self._list_policy_classes(asset) | _collect_recorded_classes(versions)
        is_observed = bool(versions) and asset not in self._changed and all(map(_is_observed, versions))
        return _Origin(
            inherited.partners | (partners - {""}),
            inherited.classes | {pair for pair in classes if pair[1] not in _STANDARD_CLASSES},
            not is_observed and (inherited.is_untraced or asset in self._untraced),
            not is_observed and (inherited.is_uncompiled or asset in self._uncompiled),
            inherited.assets | {asset},
        )

    def _iter_latest_versions(self, asset: str) -> Iterator[ReplacedVersion]:
        partitions: set[str] = set()
        for core in self._core.coalitions:
            partitions.update(head.partition for head in list_effective_heads(core, asset, None, self._realm))
        for partition in partitions:
            if version := ReplacedVersion.find(self._core, asset, partition, self._realm):
                yield version

    def _list_policy_classes(self, asset: str) -> set[tuple[CoalitionCore, str]]:
        classes: set[tuple[CoalitionCore, str]] = set()
        for core in self._core.coalitions.list_active_cores():
            for rule in require_governance(core).list_asset_rules(asset):
                classes.add((core, rule.data_class))
        return classes

    @cached_property
    def _open_exports(self) -> dict[str, str]:
        """For each asset whose columns can reach an export without passing an allowlist, one such export."""
        return self._find_downstream_exports(stops_at_allowlists=True)

    @cached_property
    def _all_exports(self) -> dict[str, str]:
        """For each asset whose columns can reach any export, one such export."""
        return self._find_downstream_exports(stops_at_allowlists=False)

    def _find_downstream_exports(self, *, stops_at_allowlists: bool) -> dict[str, str]:
        cores = self._core.coalitions.list_active_cores()
        kinds = defaultdict[str, set[str]](set)
        for asset in set(self._parents).union(*self._parents.values()):
            kinds[asset].update(
                filter(None, (get_export_kind(require_governance(core), asset) for core in cores))
            )
        closed = {asset for asset, found in kinds.items() if stops_at_allowlists and found - {"open", "any"}}
        pending = [(asset, asset) for asset in sorted(kinds) if kinds[asset]]
        exports: dict[str, str] = {}
        while pending:
            asset, export = pending.pop()
            if asset not in exports and asset not in closed:
                exports[asset] = export
                pending += ((parent, export) for parent in self._parents.get(asset, ()))
        return exports


def _has_same_content(candidate: AdoptionCandidate, version: ReplacedVersion) -> bool:
    content = version.body.content
    return version.is_hashed and (content.digest.hex(), content.size) == (candidate.digest, candidate.size)


def _collect_recorded_classes(versions: Iterable[ReplacedVersion]) -> set[tuple[CoalitionCore, str]]:
    """Return the asset classes in the versions' records, each with the coalition in which it applies."""
    classes: set[tuple[CoalitionCore, str]] = set()
    for version in versions:
        for core, record in version.records:
            if record.header.governance:
                classes.update((core, name) for name in record.header.governance.data_classes)
    return classes


def _is_observed(version: ReplacedVersion) -> bool:
    """Check whether a governed step wrote a version, so that its record has the classes of all copied columns."""
    core, record = version.records[0]
    return not is_adopted(core, record.body) and not find_record_gaps(core, record, only_blocking=True)


def _is_current(
    candidate: AdoptionCandidate, replaced: ReplacedVersion, gaps: list[RecordGap], *, is_match: bool
) -> bool:
    """Check whether a valid record already describes the data as well as a new one could."""
    if replaced.list_unrecorded_coalitions() or (candidate.has_subject and replaced.body.subjects is None):
        return False
    if is_match:
        # A hash makes up for a gap, except in a filter list. An adopted version loses nothing by a new record.
        core, record = replaced.records[0]
        is_overwritten = any(gap.kind != "view_source" for gap in gaps)
        return not is_overwritten or not (candidate.has_subject or is_adopted(core, record.body))
    if replaced.is_hashed or candidate.digest or candidate.has_other_columns:
        return False
    return not any(gap.is_blocking or candidate.is_external for gap in gaps)


def _explain_kept_objection(
    candidate: AdoptionCandidate, replaced: ReplacedVersion, *, has_same_rows: bool
) -> str:
    """Explain why a failed check or an invalidation of the replaced version prevents adoption, or return `""`."""
    if not replaced.objections:
        return ""
    is_failed_check = all(cause.code == "observation_failed" for cause in replaced.objections)
    problem = f"Its latest version can't be used: {format_clause(replaced.objections[0].describe())}."
    if not replaced.is_own_source:
        return f"{problem} An adoption could not inherit that version's owners and classes. {_REBUILD}"
    is_comparable = replaced.is_hashed and bool(candidate.digest)
    may_be_unchanged = has_same_rows or not (is_comparable or (candidate.is_external and not is_failed_check))
    if not may_be_unchanged or not replaced.is_content_reported():
        return ""
    state = (
        "The data hasn't changed since."
        if has_same_rows
        else "No content hash shows that the data has changed."
    )
    fix = "Correct the data, and then adopt it." if candidate.is_external and is_comparable else _REBUILD
    if is_failed_check:
        fix = f"{fix if is_comparable else ''} A passing run of the check clears the failure.".lstrip()
    return f"{problem} {state} {fix}"


def _explain_lost_protection(
    candidate: AdoptionCandidate, replaced: ReplacedVersion, gaps: list[RecordGap]
) -> str:
    """Explain why data that differs from its record, or may differ, can't replace that record, or return `""`."""
    if replaced.is_hashed and not candidate.digest:
        fix = (
            "Make the data readable, and try again."
            if candidate.is_external
            else ("If it has changed, materialize it again.")
        )
        return f"Its record has a content hash, but Comity can't hash the stored data to compare. {fix}"
    if candidate.is_external and not replaced.is_derived:
        return ""
    core, record = replaced.records[0]
    is_view = bool(candidate.writes.view_sources)
    is_written = not is_adopted(core, find_original_version(core, record).body)
    is_built_by_dbt = is_written and candidate.relation is not None
    for gap in gaps:
        if gap.kind in ("lost_write", "view_source"):
            return f"{gap.message} {gap.advice}"
        is_suspect = gap.kind == "audit_mode" or (gap.kind == "restore" and replaced.is_hashed)
        is_suspect |= gap.kind == "unfinished_start" and has_unfinished_build(core, record)
        # A lost build of a dbt model may have had classes from a source that has no record.
        is_derived = replaced.is_derived or (gap.kind == "restore" and is_built_by_dbt)
        if is_suspect and (is_derived or (is_written and not candidate.is_readable) or is_view):
            return f"{gap.message} It may contain data that its record doesn't account for. {_REBUILD}"
    if is_view and replaced.is_hashed:
        return f"It is a view, and its rows no longer match its record. {_REBUILD}"
    return ""
