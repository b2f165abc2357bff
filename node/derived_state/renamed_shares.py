"""Detects a shared asset that lacks the protections that the organization's own policy gives to another share.

A policy entry doesn't follow a renamed asset, and the node can't observe a rename. It therefore evaluates a version
under the name of each other share. If the result is stricter, the version is withheld until its asset has an entry.

Spec: docs/spec/clearance.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import NamedTuple

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.attestation.state_machines.stricter_policies import (
    find_restrictions_under_name,
    satisfies_obligation,
)
from comity.node.client.problems import format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.export_entries import is_default_entry, is_explicit_export_decision, is_retired
from comity.node.derived_state.exports import (
    get_export_kind,
    is_extract_or_pooling_asset,
)
from comity.node.derived_state.file_checks import list_classified_columns, list_shared_columns
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.messages.coded_reasons import convert_obligation_to_reason
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.execution import MaterializationRecord, Permit
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.decision_inputs.value_obligations import resolve_obligation_columns
from comity.protocol.serialization.name_escaping import AssetName, unescape_column_name
from comity.protocol.serialization.toml_values import quote_toml_string


class OtherShare(NamedTuple):
    """A current or stopped share, with the policies that protect it in the single-member coalition `own`."""

    own: CoalitionCore
    asset: str
    governance: Governance
    columns: tuple[str, ...]


def list_missing_own_entries(core: CoalitionCore, asset: str) -> list[str]:
    """Warn if the organization's own policy protects other shares but has no entry for this one, as after a rename."""
    warnings: list[str] = []
    for own, governance in _iter_own_policies(core):
        if any(map(is_explicit_export_decision, governance.list_asset_rules(asset))):
            continue
        if others := [_get_path(name) for name in _list_shares(core) if get_export_kind(governance, name)]:
            warnings.append(
                f"{_get_path(asset)} is shared, but your own policy ({own.name}) has no entry for it, so the masks,"
                f" pseudonyms, and filters of {format_truncated_list(others)} don't apply to it."
                f" {_describe_fix(own, asset, 'an export')}."
            )
    return warnings


def list_shares_to_compare(core: CoalitionCore, asset: str) -> list[OtherShare]:
    """List the shares that a shared asset could have been renamed from, unless it has its own policy entry."""
    if not list_sharing_coalitions(core, asset) or is_extract_or_pooling_asset(asset):
        return []
    others: list[OtherShare] = []
    for own, governance in _iter_own_policies(core):
        if _has_explicit_entry(governance, asset):
            continue
        for name in _list_shares(core):
            if name == asset:
                continue
            other = _load_share(own, governance, name)
            if _may_have_other_rules(other, governance, asset):
                others.append(other)
    return others


def explain_lost_protections(core: CoalitionCore, version: Version, other: OtherShare) -> str:
    """Return a clause that says what a version exposes that is protected in another share, or `""` if nothing."""
    if not (lost := list(_iter_lost_protections(core, version, other))):
        return ""
    asset = version.body.asset
    old_name = _get_path(other.asset)
    return (
        f"your own policy ({other.own.name}) has no entry for {_get_path(asset)}, which lacks these protections of the"
        f" share {old_name}: {format_truncated_list(lost)}. {_describe_fix(other.own, asset, old_name)}, and"
        " materialize the asset again"
    )


def _iter_lost_protections(core: CoalitionCore, version: Version, other: OtherShare) -> Iterator[str]:
    records = dict(list_records_across_coalitions(core, version))
    columns = list_shared_columns(core, version)
    # Only the own coalition's record has the column classes that the own policy assigned upstream.
    holder = other.own if other.own in records else core
    find_required = partial(
        find_restrictions_under_name, holder.record_set, other.governance, records[holder], other.asset
    )
    required = find_required(columns)
    # An allowlist or a row filter would restrict any table, so by itself it is no evidence of a rename.
    is_similar = not columns or _has_similar_columns(columns, other.columns)
    dropped = (
        required.columns if is_similar else _filter_singled_out(other, records[holder], required.columns)
    )
    if not columns:
        dropped = find_required(list_classified_columns([other.governance], other.asset)).columns
    yield from (f"withhold {unescape_column_name(name)}" for name in dropped)
    if not columns and other.governance.get_export_allowlist(other.asset):
        yield "export only the allowlisted columns"
    if not required.obligations:
        return
    # Another access condition ensures that the version meets the current rules for its own name.
    applied: list[Obligation] = []
    for coalition, record in records.items():
        restrictions = find_restrictions_under_name(
            coalition.record_set, require_governance(coalition), record, record.body.asset, columns
        )
        applied.extend(restrictions.obligations)
    names = list(map(unescape_column_name, columns))
    for obligation in required.obligations:
        is_relevant = is_similar or filter_listed_columns(
            names, resolve_obligation_columns(obligation.parameters)
        )
        if is_relevant and not any(satisfies_obligation(each, obligation) for each in applied):
            yield convert_obligation_to_reason(obligation).describe()


def _has_similar_columns(columns: tuple[str, ...], others: tuple[str, ...]) -> bool:
    """Check whether more than half of the narrower table's columns are also in the wider table."""
    return 2 * len(filter_listed_columns(columns, others)) > min(len(columns), len(others))


def _filter_singled_out(other: OtherShare, version: Version, columns: tuple[str, ...]) -> tuple[str, ...]:
    """Return the columns that another share's policy classifies or lists under `withhold`."""
    governance = other.governance
    state = version.header.governance
    labels = get_column_labels(governance, state.column_classes if state else (), columns, other.asset)
    listed = [
        *(name for export in governance.list_exports(other.asset) for name in export.withheld),
        *(column.name for entry in governance.list_asset_rules(other.asset) for column in entry.columns),
    ]
    return tuple(name for name in columns if labels[name] or filter_listed_columns([name], listed))


def _load_share(own: CoalitionCore, governance: Governance, asset: str) -> OtherShare:
    records = own.record_set
    heads = own.store.list_heads(asset, coalition=own.coalition, limit=1)
    version = records.get(heads[0].actuation, MaterializationRecord) if heads else None
    if version is not None and not _has_explicit_entry(governance, asset):
        # Removing or retiring the old name's entry isn't a decision about the new name.
        permit = records.get(version.body.permit, Permit)
        epoch = records.epochs.get(permit.body.epoch) if permit is not None else None
        if epoch is not None and epoch.id != governance.epoch.id:
            earlier = records.compile_governance(epoch) or governance
            if earlier.list_asset_rules(asset) != governance.list_asset_rules(asset):
                governance = earlier
    columns = version.body.content.columns if version is not None else ()
    return OtherShare(own, asset, governance, columns or governance.get_export_allowlist(asset) or ())


def _may_have_other_rules(other: OtherShare, governance: Governance, asset: str) -> bool:
    """Check whether another share has a different entry than `asset`, or may be mentioned in a Cedar rule."""
    entries = other.governance.list_asset_rules(other.asset)
    leaf = other.asset.rpartition("/")[2]
    if [entry.pattern for entry in entries] != [
        entry.pattern for entry in governance.list_asset_rules(asset)
    ]:
        return bool(entries)
    return bool(entries) and any(leaf in bundle.policy.rules for bundle in other.governance.policies)


def _has_explicit_entry(governance: Governance, asset: str) -> bool:
    """Check whether an asset has an allowlist, or an entry that isn't a wildcard, unreviewed, or retired."""
    return bool(governance.get_export_allowlist(asset)) or any(
        not (is_default_entry(entry.pattern, entry.data_class) or is_retired(entry))
        for entry in governance.list_asset_rules(asset)
    )


def _iter_own_policies(core: CoalitionCore) -> Iterable[tuple[CoalitionCore, Governance]]:
    for own in core.coalitions.list_active_cores():
        if own.is_sole_member and (governance := own.record_set.get_governance()) is not None:
            yield own, governance


def _list_shares(core: CoalitionCore) -> list[str]:
    return sorted({name for each in core.coalitions for name in (*each.shares, *each.stopped_shares)})


def _get_path(asset: str) -> str:
    return AssetName.from_id(asset).unescaped_path


def _describe_fix(own: CoalitionCore, asset: str, old_name: str) -> str:
    return (
        f"If you renamed {old_name}, change its entry to pattern = {quote_toml_string(f'*/{_get_path(asset)}')}."
        ' Otherwise, add an entry with that pattern and data_class = "outgoing", above any wildcard entries. Then run'
        f" `comity policy publish --coalition {quote_for_shell(own.name)}`"
    )
