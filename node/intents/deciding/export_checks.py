"""Checks a step's outputs for unprotected exports before the members vote.

The module warns about exports that have no column allowlist. It also blocks outputs that look like exports but have no
policy entry.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.problems import format_truncated_list
from comity.node.client.step_schemas import CodedReason, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.exports import (
    build_review_command,
    explain_export_indicator,
    get_export_kind,
    has_closed_policy,
    is_likely_export_without_entry,
)
from comity.node.intents.deciding.returned_column_tracking import is_possible_export, record_returned_columns
from comity.node.intents.drafting.drafts import is_governed


def list_possible_exports(core: CoalitionCore, request: StepRequest) -> list[str]:
    """Return the fully qualified IDs of a step's outputs that are exports or appear to be exports."""
    export_hints = {resolve_asset_id(core, output.asset): output.sign for output in request.outputs}
    return sorted(
        asset for asset, export_hint in export_hints.items() if is_possible_export(core, asset, export_hint)
    )


def iter_open_export_warnings(core: CoalitionCore, request: StepRequest) -> Iterator[str]:
    """Yield warnings about a step's `outgoing` outputs that have no allowlist (`keep`) in any coalition."""
    governing = [
        (other, current_governance)
        for other in core.coalitions.list_active_cores()
        if (current_governance := other.record_set.get_governance())
    ]
    by_command: dict[str, list[str]] = {}
    for asset in sorted(
        {resolve_asset_id(core, name) for name in {output.asset for output in request.outputs}}
    ):
        kinds = {
            other: kind for other, governance in governing if (kind := get_export_kind(governance, asset))
        }
        if set(kinds.values()) == {"open"}:
            by_command.setdefault(build_review_command(next(iter(kinds))), []).append(
                format_local_asset_name(core, asset)
            )
    for command, assets in by_command.items():
        subject = (
            f"{assets[0]} is an open export"
            if len(assets) == 1
            else f"{format_truncated_list(assets)} are open exports"
        )
        yield (
            f"{subject}, so every column is exported unless a rule matches it. To create an allowlist, run"
            f" `{command}`."
        )


def block_ungoverned_exports(core: CoalitionCore, request: StepRequest) -> list[CodedReason]:
    """Return the causes that block an ungoverned step whose outputs look like exports but have no policy entry.

    Each such output is also saved so that a person can review whether it is an export. Governed steps are skipped,
    because their permits already block such outputs.

    A step is blocked only under a closed (deny-by-default) policy. If the node is in several coalitions, only the
    policy of this organization's single-member coalition counts.
    """
    present = core.coalitions.list_active_cores()
    closed_coalition = next(
        (
            other
            for other in present
            if has_closed_policy(other) and (other.is_sole_member or len(present) == 1)
        ),
        None,
    )
    if closed_coalition is None:
        return []
    export_hints = {resolve_asset_id(core, output.asset): output.sign for output in request.outputs}
    unmatched = {
        asset: explain_export_indicator(core, asset, export_hint)
        for asset, export_hint in export_hints.items()
        if is_likely_export_without_entry(core, asset, export_hint)
    }
    if not unmatched:
        return []
    if any(is_governed(other, request) for other in present):
        return []
    causes: list[CodedReason] = []
    for asset, export_hint in sorted(unmatched.items()):
        record_returned_columns(core, ReturnedColumns(asset, [], sign=export_hint))
        message = (
            f"{format_local_asset_name(core, asset)} looks like an export ({export_hint}),"
            " but no policy entry specifies whether"
            f" it is one. Run `{build_review_command(closed_coalition)}`"
        )
        causes.append(CodedReason("export_unplaced", {"asset": asset}, message=message))
    return causes
