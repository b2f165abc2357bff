"""Determines which of the organization's assets are exports, or look like exports.

This module also builds the *export terms*, which tell a step how to enforce the policy on an export, for example which
columns to withhold or scan for PII.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from comity.attestation.evaluation.claims import (
    PermittedGroup,
    find_permitted_partition,
    list_columns_outside_extent,
)
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import unpack_column_classes
from comity.attestation.policy.exports import get_export_settings
from comity.attestation.policy.releases import is_class_within
from comity.libraries.export_detection import detect_export
from comity.node.client.export_schemas import EXPORT_KINDS, OUTGOING, REVIEW_COMMAND, ExportKind, ExportTerms
from comity.node.client.flag_names import is_contact_flag_name
from comity.node.client.step_schemas import PermittedOutput
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.export_entries import (
    has_wildcard,
    is_explicit_export_decision,
)
from comity.node.derived_state.returned_columns import list_profiled_columns
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    compute_column_key,
    filter_listed_columns,
)
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName, unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord


def get_export_kind(governance: Governance, asset: str) -> ExportKind | None:
    """Return the kind of export that the policies define for an asset, or `None` if they define none."""
    allowlist = governance.get_export_allowlist(asset)
    if allowlist is not None:
        return "listed" if allowlist else "unlisted"
    if governance.list_exports(asset):
        return "any"
    if is_extract_or_pooling_asset(asset):
        return None
    is_outgoing = any(
        is_class_within(rule.data_class, OUTGOING) for rule in governance.list_asset_rules(asset)
    )
    return "open" if is_outgoing else None


def is_export(core: CoalitionCore, asset: str) -> bool:
    """Check whether one of this organization's assets is an export in any of the node's coalitions."""
    if core.record_set.epoch.find_asset_writer(asset) != core.identity.member:
        return False
    policies = (coalition.record_set.get_governance() for coalition in core.coalitions.list_active_cores())
    return any(governance and get_export_kind(governance, asset) for governance in policies)


def is_extract_or_pooling_asset(asset: str) -> bool:
    """Check whether an asset is an agent's extract or contains pooled query aggregates."""
    return bool(get_extract_source(asset)) or is_pooled_query_pattern(asset)


def has_closed_policy(core: CoalitionCore) -> bool:
    return any(bundle.policy.closed for bundle in core.policies)


def iter_exact_entries(core: CoalitionCore) -> Iterator[str]:
    """Yield the name of each of this member's assets for which `has_exact_entry` is true, in one pass."""
    for bundle in core.policies:
        wildcards: list[str] = []
        for entry in bundle.policy.assets:
            name = AssetName.from_id(entry.pattern).path
            asset = f"{core.identity.member}/{name}"
            if has_wildcard(entry.pattern):
                wildcards.append(entry.pattern)
            elif matches_pattern(entry.pattern, asset) and not any(
                matches_pattern(each, asset) for each in wildcards
            ):
                yield name


def has_exact_entry(core: CoalitionCore, asset: str) -> bool:
    entries = (bundle.find_asset_rule(asset) for bundle in core.policies)
    return any(entry is not None and not has_wildcard(entry.pattern) for entry in entries)


def explain_export_indicator(core: CoalitionCore, asset: str, declared_indicator: str = "") -> str:
    """Explain why an asset appears to be sent outside the organization, or return an empty string if it doesn't.

    The first of these signs that applies is used:

    1. The asset is shared with partners.
    2. The step that writes the asset has reported a sign of its own (`declared_indicator`).
    3. The asset's name suggests an export.
    """
    if list_sharing_coalitions(core, asset):
        return "it is shared with partners"
    return declared_indicator or detect_export(AssetName.from_id(asset).unescaped_path)


def is_likely_export_without_entry(core: CoalitionCore, asset: str, declared_indicator: str = "") -> bool:
    """Check whether an asset looks like an export, but no policy entry in any coalition decides whether it is one."""
    if not explain_export_indicator(core, asset, declared_indicator):
        return False
    if is_extract_or_pooling_asset(asset):
        return False
    bundles = (bundle for coalition in core.coalitions.list_active_cores() for bundle in coalition.policies)
    return not any(
        is_explicit_export_decision(rule)
        for bundle in bundles
        if (rule := bundle.find_asset_rule(asset)) is not None
    )


def get_column_allowlist(
    core: CoalitionCore, asset: str, declared_indicator: str = ""
) -> tuple[str, ...] | None:
    """Return the only columns that an intent may request for an asset, or `None` if it may request any."""
    governance = core.record_set.get_governance()
    allowlist = governance.get_export_allowlist(asset) if governance is not None else None
    if allowlist is not None:
        return allowlist
    return (
        ()
        if has_closed_policy(core) and is_likely_export_without_entry(core, asset, declared_indicator)
        else None
    )


def build_review_command(core: CoalitionCore) -> str:
    return (
        REVIEW_COMMAND
        if core.is_sole_member
        else f"{REVIEW_COMMAND} --coalition {quote_for_shell(core.name)}"
    )


def build_export_terms(permitted: PermittedGroup, governance: Governance | None) -> ExportTerms | None:
    """Build the `ExportTerms` that tell a step how to enforce the policy on an export that it may write.

    Returns `None` if the output is not an export. `governance` contains the coalition's policies. If it is `None`, only
    the allowlist in the intent is considered.
    """
    group = permitted.group
    kind = get_export_kind(governance, group.asset) if governance is not None else None
    if group.listed and group.columns:
        kind = "listed"
    elif group.listed:
        kind = "unplaced" if kind is None and governance is not None else "unlisted"
    elif kind in ("listed", "unlisted"):
        # The permit predates the allowlist.
        kind = "open"
    if kind is None:
        return None
    if governance is None:
        return ExportTerms(kind)
    all_settings = [get_export_settings(export) for export in governance.list_exports(group.asset)]
    unscanned: list[str] = []
    for settings in all_settings:
        for name in (*settings.export.plain, *settings.export.personal):
            if not all(other.is_exempt_from_scan(name) for other in all_settings):
                continue
            # Keep scanning flags: the review proposes `plain` for a boolean flag, but the column's type could change
            # later.
            if name in settings.export.plain and is_contact_flag_name(unescape_column_name(name)):
                continue
            unscanned.append(name)
    if kind == "open" and not all_settings:
        plain = [
            {column.name for column in rule.column_classes if column.column_class == PLAIN}
            for rule in governance.list_asset_rules(group.asset)
        ]
        unscanned += plain[0].intersection(*plain)
    return ExportTerms(
        kind,
        _find_withheld_personal_columns(permitted, governance) if group.listed else {},
        sorted(set(map(unescape_column_name, unscanned))),
        is_whole=len(permitted.list_allowed_columns()) == len(group.columns)
        and not permitted.get_withheld_keys(),
        withhold=sorted(
            {unescape_column_name(name) for settings in all_settings for name in settings.export.withheld}
        ),
    )


def _find_withheld_personal_columns(permitted: PermittedGroup, governance: Governance) -> dict[str, str]:
    """Return an export's allowlisted columns that a permit withholds because they have the class `personal`.

    Each column maps to the upstream asset from which it inherited that class. The value is an empty string if the
    export's own policy entry assigns the class.
    """
    classified = unpack_column_classes(governance, permitted.claim.state.column_classes)
    origins: dict[bytes, str] = {}
    for (column_class, origin), keys in sorted(classified.items()):
        if column_class == PERSONAL:
            origins.update(dict.fromkeys(keys, origin))
    own_keys = classified[PERSONAL, permitted.group.asset]
    group = permitted.group
    all_settings = list(map(get_export_settings, governance.list_exports(permitted.group.asset)))
    withheld: dict[str, str] = {}
    for name in list_columns_outside_extent(permitted.claim.extent, group.columns):
        # Another coalition may withhold a column that this policy's entry allows to be exported.
        if all(
            settings.allows_classified_column(name, [PERSONAL], group.column_notes)
            for settings in all_settings
        ):
            continue
        key = compute_column_key(name)
        if key in origins:
            withheld[unescape_column_name(name)] = "" if key in own_keys else origins[key]
    return withheld


def add_node_details_to_exports(core: CoalitionCore, outputs: list[PermittedOutput]) -> list[PermittedOutput]:
    """Add information from this node to each permitted output that is an export, and return all outputs.

    The information includes:

    - The columns for which the node already has statistics, so that the step can skip computing them.
    - The policy's allowlist.
    - The `comity policy review` command for this coalition.
    """
    terms = {output.asset: output.export for output in outputs if output.export is not None}
    if not terms:
        return outputs
    # Read the allowlist from the policy instead of the permit, because another coalition may have narrowed the permit.
    governance = core.record_set.get_governance()
    allowlists = {
        asset: governance.get_export_allowlist(asset) if governance is not None else None for asset in terms
    }
    review = build_review_command(core)
    shared_in = [] if core.is_sole_member else [quote_for_shell(core.name)]
    filled = {
        asset: replace(
            export,
            noted=list_profiled_columns(core, asset),
            review=review,
            decided={review: list(map(unescape_column_name, allowlists[asset] or ()))}
            if export.has_allowlist
            else {},
            shared_in=list(shared_in) if export.is_scanned_for_pii else [],
            handled={"".join(shared_in): [*export.unsearched, *_list_replaced_columns(governance, asset)]}
            if export.is_scanned_for_pii
            else {},
        )
        for asset, export in terms.items()
    }
    return [replace(output, export=filled.get(output.asset)) for output in outputs]


def _list_replaced_columns(governance: Governance | None, asset: str) -> list[str]:
    exports = governance.list_exports(asset) if governance is not None else ()
    return [unescape_column_name(name) for export in exports for name in export.replaced]


def merge_export_terms(terms: Sequence[ExportTerms]) -> ExportTerms | None:
    """Merge the export terms from all coalitions that decide on an output into the strictest combination."""
    if not terms:
        return None
    first = min(terms, key=lambda export: EXPORT_KINDS.index(export.kind))
    # An open entry has no settings for the PII scan, so it leaves the exemptions to the other policies.
    deciding = [export for export in terms if export.kind != "open"] or terms
    unscanned = first.unsearched
    for export in (export for export in deciding if export.is_scanned_for_pii):
        unscanned = filter_listed_columns(unscanned, export.unsearched)
    return replace(
        first,
        personal={name: origin for export in terms for name, origin in export.personal.items()},
        unsearched=unscanned,
        decided={review: names for export in terms for review, names in export.decided.items()},
        shared_in=[name for export in deciding for name in export.shared_in],
        handled={key: names for export in deciding for key, names in export.handled.items()},
        is_whole=all(export.is_whole for export in terms),
        withhold=sorted({name for export in terms for name in export.withhold}),
    )


def list_closed_input_assets(
    inputs: Iterable[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]],
) -> list[str]:
    """List the input assets that were written under a column allowlist.

    An asset is listed only if this is true of all of its versions in `inputs`. The allowlist may come from any
    coalition in which the version is recorded.
    """
    closed = set[str]()
    others = set[str]()
    for version_core, version in inputs:
        counterparts = [
            (version_core, version),
            *version_core.coalitions.find_counterpart_records(version_core, version),
        ]
        permitted_outputs = (
            find_permitted_partition(counterpart.body, core.record_set.get)
            for core, counterpart in counterparts
        )
        is_listed = any(permitted is not None and permitted.group.listed for permitted in permitted_outputs)
        (closed if is_listed else others).add(version.body.asset)
    return sorted(closed - others)
