"""Decides whether a step may rely on the records of its inputs, given the evidence that it presents for each one.

A step may rely on a record if a hash matched, the record has no blocking gap, or the user waived the check. A waiver
never applies to the input of an export. `node/access_checks/list_trust.py` decides about filter lists, which the node
applies from its own index.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.node.access_checks.output_refusals import OutputRefusals
from comity.node.access_checks.request import CoalitionPermit, list_step_permits
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.stored_data_schemas import InputEvidence, RecordGap
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.exports import build_export_terms
from comity.node.derived_state.filter_lists import is_filter_list
from comity.node.derived_state.record_gaps import (
    NO_KNOWN_WRITES,
    KnownWrites,
    find_record_gaps,
    list_view_sources,
    remember_lost_writes,
)
from comity.node.derived_state.sealing import iter_permitted_inputs
from comity.node.derived_state.versions import Version

GAP_CAUSE: Final = "content_changed"


class WaiverRule:
    """Decides which inputs of a step a waiver applies to. A reader without an intent can't waive anything."""

    def __init__(self, core: CoalitionCore, intent: bytes) -> None:
        self._core = core
        self._intent = intent

    def is_waived(self, asset: str, *, is_requested: bool) -> bool:
        return is_requested and bool(self._intent) and asset not in self._export_inputs

    @cached_property
    def _export_inputs(self) -> set[str]:
        return _list_export_inputs(list_step_permits(self._core, self._intent))


def require_reliable_inputs(
    core: CoalitionCore, intent: bytes, evidence: Sequence[InputEvidence], refusals: OutputRefusals
) -> list[str]:
    """Refuse a step that would rely on a record with a blocking gap, and return warnings about its other gaps.

    An input for which the step presents nothing counts as unhashed, unless it is a filter list. The node adds those to
    a step's inputs, and the step doesn't read them.

    Raises:
        `RequestRefusedError`: `content_changed`.
    """
    permits = list_step_permits(core, intent)
    inputs = list(_iter_inputs(permits))
    by_asset = {resolve_asset_id(core, entry.asset): entry for entry in evidence}
    for asset in {version.body.asset for _, version, _ in inputs} - by_asset.keys():
        if not is_filter_list(core, asset):
            by_asset[asset] = InputEvidence(asset, "unhashed")
    known = {asset: KnownWrites.from_evidence(core, entry.writes) for asset, entry in by_asset.items()}
    outputs = {group.asset for permit in permits for group in permit.intent.body.classes}
    waiver = WaiverRule(core, intent)
    blocking = dict[str, RecordGap]()
    warnings = dict[str, str]()
    for coalition, version, own_intent in inputs:
        asset = version.body.asset
        entry = by_asset.get(asset)
        if entry is None or version.body.partition in entry.writes.recomputed:
            continue
        if known[asset].lost_writes:
            _remember_lost_inputs(coalition, version, known[asset], permits[0].intent.header.realm)
        if asset in blocking or waiver.is_waived(asset, is_requested=entry.is_waived):
            continue
        if rewritten := list_view_sources(coalition, version, known[asset]) & outputs:
            error = _build_rewritten_source_error(core, asset, min(rewritten))
            refusals.refuse(_index_readers(permits)[asset], error)
            continue
        if _is_hashed(entry, version):
            continue
        only_blocking = asset in warnings or entry.is_waived
        gaps = find_record_gaps(
            coalition, version, known[asset], only_blocking=only_blocking, except_intent=own_intent
        )
        if gaps and gaps[0].is_blocking:
            blocking[asset] = gaps[0]
        elif gaps:
            warnings[asset] = f"{gaps[0].message} This step reads it without a content hash. {gaps[0].advice}"
    readers = _index_readers(permits) if blocking else {}
    for asset in sorted(blocking):
        error = _build_gap_error(core, asset, blocking, is_waived=by_asset[asset].is_waived)
        refusals.refuse(readers[asset], error)
    return list(warnings.values())


def _index_readers(permits: Sequence[CoalitionPermit]) -> dict[str, set[str]]:
    """Return the IDs of the outputs that read each of a step's input assets."""
    readers = defaultdict[str, set[str]](set)
    for core, intent, permit in permits:
        for permitted in list_permitted_groups(intent.body, permit.body.claims):
            for _, version in iter_permitted_inputs(core, intent, [permitted]):
                readers[version.body.asset].add(permitted.group.asset)
    return readers


def _is_hashed(entry: InputEvidence, version: Version) -> bool:
    return entry.kind != "unhashed" and version.body.content.bound_by != "nothing"


def _remember_lost_inputs(core: CoalitionCore, version: Version, known: KnownWrites, realm: str) -> None:
    """Save the lost writes to an input and to its known sources. A worker can't open a gap in any other asset."""
    body = version.body
    sources = list_view_sources(core, version, NO_KNOWN_WRITES)
    lost = (
        write for write in known.lost_writes if write == (body.asset, body.partition) or write[0] in sources
    )
    remember_lost_writes(core, KnownWrites(lost_writes=frozenset(lost)), realm)


def _list_export_inputs(permits: Sequence[CoalitionPermit]) -> set[str]:
    """Return the input assets from which a step derives an export, directly or through its other outputs."""
    assets = set[str]()
    for core, intent, permit in permits:
        governance = core.record_set.get_governance()
        classes = intent.body.classes
        groups = {
            group.claim.index: group for group in list_permitted_groups(intent.body, permit.body.claims)
        }
        pending = [index for index, group in groups.items() if build_export_terms(group, governance)]
        upstream: dict[int, PermittedGroup] = {}
        while pending:
            if (index := pending.pop()) in groups and index not in upstream:
                upstream[index] = groups[index]
                pending += classes[index].parents
        assets.update(
            version.body.asset for _, version in iter_permitted_inputs(core, intent, upstream.values())
        )
    return assets


def list_input_assets(core: CoalitionCore, intent: bytes) -> set[str]:
    """Return the IDs of the assets that a permitted step may read, directly or through views."""
    assets = set[str]()
    for coalition, version, _ in _iter_inputs(list_step_permits(core, intent)):
        assets |= {version.body.asset, *list_view_sources(coalition, version, NO_KNOWN_WRITES)}
    return assets


def _iter_inputs(permits: Sequence[CoalitionPermit]) -> Iterator[tuple[CoalitionCore, Version, bytes]]:
    """Yield each input version of a step once, with the coalition that has it and the step's intent there."""
    intents = {permit.core: permit.intent.id for permit in permits}
    seen = set[tuple[str, str]]()
    for core, intent, permit in permits:
        groups = list_permitted_groups(intent.body, permit.body.claims)
        for coalition, version in iter_permitted_inputs(core, intent, groups):
            if (slot := (version.body.asset, version.body.partition)) not in seen:
                seen.add(slot)
                yield coalition, version, intents.get(coalition, b"")


def format_gap_refusal(gap: RecordGap, *, is_waived: bool = False) -> str:
    """Explain why a read without a content hash is refused, without the gap's advice."""
    waiver = " An export's input is checked even if unbound reads are allowed." if is_waived else ""
    return f"{gap.message} No content hash shows that the data still matches its record.{waiver}"


def _build_gap_error(
    core: CoalitionCore, first: str, gaps: dict[str, RecordGap], *, is_waived: bool
) -> RequestRefusedError:
    others = sorted(gaps.keys() - {first})
    message = format_gap_refusal(gaps[first], is_waived=is_waived)
    if others:
        names = format_truncated_list([format_local_asset_name(core, asset) for asset in others])
        message += f" These inputs can't be verified either: {names}."
    return RequestRefusedError(GAP_CAUSE, message, 409, gaps[first].advice)


def _build_rewritten_source_error(core: CoalitionCore, view: str, source: str) -> RequestRefusedError:
    name = format_local_asset_name(core, view)
    message = (
        f"{name} is a view, and this step rematerializes its source {format_local_asset_name(core, source)}. This"
        " step's lineage would therefore refer to a version that it did not read."
    )
    return RequestRefusedError(
        GAP_CAUSE, message, 409, f"Select {name} and any intermediate views in the same run."
    )
