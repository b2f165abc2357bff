"""Says which own assets are exports or seem to be, and gives a permitted export the terms that its step applies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from comity.attestation.evaluation.claims import PermittedGroup, columns_outside, read_version
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import unpacked
from comity.attestation.policy.exports import lines_of
from comity.attestation.policy.releases import class_within
from comity.node.client.export_detection import sign_of_leaving
from comity.node.client.export_schemas import EXPORT_KINDS, OUTGOING, REVIEW, ExportKind, ExportTerms
from comity.node.client.flag_names import is_flag_name
from comity.node.client.step_schemas import PermittedOutput
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.export_entries import has_wildcard
from comity.node.derived_state.returned_columns import columns_with_shape
from comity.node.derived_state.shares import sharing_coalitions
from comity.node.messages.escaping import word
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.column_classes import PERSONAL, column_key, names_among
from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.pooling.records import is_for_questions
from comity.protocol.serialization.name_escaping import AssetName, column_as_written
from comity.protocol.serialization.verified import VerifiedRecord


def kind_in(governance: Governance, asset: str) -> ExportKind | None:
    """The kind of export that the policies make of an asset; None if it is none by them."""
    listed = governance.list_for(asset)
    if listed is not None:
        return "listed" if listed else "unlisted"
    if governance.exports_for(asset):
        return "any"
    if has_other_terms(asset):
        return None
    is_outgoing = any(class_within(rule.data_class, OUTGOING) for rule in governance.rules_for(asset))
    return "open" if is_outgoing else None


def has_other_terms(asset: str) -> bool:
    """Whether an asset is an agent's extract, or holds pooled figures."""
    return bool(source_of(asset)) or is_for_questions(asset)


def is_closed(core: CoalitionCore) -> bool:
    return any(bundle.policy.closed for bundle in core.policies)


def has_exact_entry(core: CoalitionCore, asset: str) -> bool:
    entries = (bundle.rule_for(asset) for bundle in core.policies)
    return any(entry is not None and not has_wildcard(entry.pattern) for entry in entries)


def sign_for(core: CoalitionCore, asset: str, stated: str = "") -> str:
    """Why an asset seems to leave: by a share, as its step has stated, or by its name."""
    if sharing_coalitions(core, asset):
        return "it is shared with partners"
    return stated or sign_of_leaving(AssetName.of_id(asset).written_path)


def lacks_entry(core: CoalitionCore, asset: str, stated_sign: str = "") -> bool:
    """Whether an asset seems to leave, and no coalition of the node has an entry that says whether it does."""
    if not sign_for(core, asset, stated_sign):
        return False
    if has_other_terms(asset):
        return False
    bundles = (bundle for coalition in core.coalitions.present() for bundle in coalition.policies)
    return not any(_places(rule) for bundle in bundles if (rule := bundle.rule_for(asset)) is not None)


def _places(rule: AssetRule) -> bool:
    """Whether an entry decides if its assets leave. A wildcard that calls them internal has to name the sign."""
    path = AssetName.of_id(rule.pattern).path
    if rule.export is not None:
        return True
    if class_within(rule.data_class, OUTGOING):
        return True
    return "*" not in path or bool(sign_of_leaving(path))


def list_of(core: CoalitionCore, asset: str, stated_sign: str = "") -> tuple[str, ...] | None:
    """The only columns that an intent may ask for; None if it may ask for any."""
    governance = core.holdings.governance()
    listed = governance.list_for(asset) if governance is not None else None
    if listed is not None:
        return listed
    return () if is_closed(core) and lacks_entry(core, asset, stated_sign) else None


def review_command(core: CoalitionCore) -> str:
    return REVIEW if core.is_alone else f"{REVIEW} --coalition {word(core.name)}"


def terms_of(permitted: PermittedGroup, governance: Governance | None) -> ExportTerms | None:
    """The terms of an output under its claim; None if it is no export. Without the governance, only its list counts."""
    group = permitted.group
    kind = kind_in(governance, group.asset) if governance is not None else None
    if group.listed and group.columns:
        kind = "listed"
    elif group.listed:
        kind = "unplaced" if kind is None and governance is not None else "unlisted"
    elif kind in ("listed", "unlisted"):
        # The permit is older than the list.
        kind = "open"
    if kind is None:
        return None
    if governance is None:
        return ExportTerms(kind)
    lines = [lines_of(export) for export in governance.exports_for(group.asset)]
    unsearched = [
        name
        for line in lines
        for name in (*line.export.plain, *line.export.personal)
        if all(other.exempts_from_search(name) for other in lines)
        # The review proposes `plain` for a boolean flag, and its type could change later.
        and not (name in line.export.plain and is_flag_name(column_as_written(name)))
    ]
    return ExportTerms(
        kind,
        _personal_columns(permitted, governance) if group.listed else {},
        sorted(set(map(column_as_written, unsearched))),
        is_whole=len(permitted.columns_kept()) == len(group.columns) and not permitted.keys_withheld(),
        withhold=sorted({column_as_written(name) for line in lines for name in line.export.withheld}),
    )


def _personal_columns(permitted: PermittedGroup, governance: Governance) -> dict[str, str]:
    """The listed columns that a claim withholds, and that its state names as personal for that reason."""
    classed = unpacked(governance, permitted.claim.state.column_classes)
    origins = {
        key: label[1] for label, keys in sorted(classed.items()) if label[0] == PERSONAL for key in keys
    }
    own = classed[PERSONAL, permitted.group.asset]
    group, lines = permitted.group, list(map(lines_of, governance.exports_for(permitted.group.asset)))
    # Another coalition may withhold a column that a line lets leave.
    withheld = [
        name
        for name in columns_outside(permitted.claim.extent, group.columns)
        if not all(line.decides(name, [PERSONAL], group.column_notes) for line in lines)
    ]
    return {
        column_as_written(name): "" if column_key(name) in own else origins[column_key(name)]
        for name in withheld
        if column_key(name) in origins
    }


def with_node_facts(core: CoalitionCore, outputs: list[PermittedOutput]) -> list[PermittedOutput]:
    """Permitted outputs whose terms also have the noted columns, and the command for this coalition."""
    terms = {output.asset: output.export for output in outputs if output.export is not None}
    if not terms:
        return outputs
    # Another coalition may have narrowed the permit, so its columns are not the list.
    governance = core.holdings.governance()
    lists = {asset: governance.list_for(asset) if governance is not None else None for asset in terms}
    review, shared_in = review_command(core), [] if core.is_alone else [word(core.name)]
    filled = {
        asset: replace(
            export,
            noted=columns_with_shape(core, asset),
            review=review,
            decided={review: list(map(column_as_written, lists[asset] or ()))} if export.has_list else {},
            shared_in=shared_in * export.is_searched,
        )
        for asset, export in terms.items()
    }
    return [replace(output, export=filled.get(output.asset)) for output in outputs]


def strictest(terms: Sequence[ExportTerms]) -> ExportTerms | None:
    """The terms of an output that several coalitions decide on."""
    if not terms:
        return None
    first = min(terms, key=lambda export: EXPORT_KINDS.index(export.kind))
    unsearched = first.unsearched
    for export in (export for export in terms if export.is_searched):
        unsearched = names_among(unsearched, export.unsearched)
    return replace(
        first,
        personal={name: origin for export in terms for name, origin in export.personal.items()},
        unsearched=unsearched,
        decided={review: names for export in terms for review, names in export.decided.items()},
        shared_in=[name for export in terms for name in export.shared_in],
        is_whole=all(export.is_whole for export in terms),
        withhold=sorted({name for export in terms for name in export.withhold}),
    )


def closed_among(inputs: Iterable[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]) -> list[str]:
    """The assets of which each version among some inputs was made under a list of columns, in any coalition."""
    closed, others = set[str](), set[str]()
    for holder, version in inputs:
        twins = [(holder, version), *holder.coalitions.twins(holder, version)]
        readings = (read_version(twin.body, core.holdings.get) for core, twin in twins)
        is_listed = any(permitted is not None and permitted.group.listed for permitted in readings)
        (closed if is_listed else others).add(version.body.asset)
    return sorted(closed - others)
