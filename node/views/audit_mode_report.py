"""Builds `comity audit-mode report`: how steps would have been decided, unclassified columns, and what to do next."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    ALL_COLUMNS_KEY,
    find_plain_column_keys,
    get_policy_column_classes,
    unpack_column_classes,
)
from comity.libraries.sql_tracing.dbt_exposures import EXPOSURE_REASON_PREFIX
from comity.node.client.audit_mode_file import ALL_ASSETS_PATTERN
from comity.node.client.local_node import LOCAL_ENVIRONMENT as LOCAL_REALM
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.coalition.unclassified_columns import (
    build_propagation_gap_notice,
    find_unclassified_columns,
    index_classified_columns,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.approvers import expand_authority_classes
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.audit_mode_outcomes import (
    ALIVE,
    GAP,
    UNGOVERNED,
    AuditModeOutcome,
    compute_active_policy_digest,
    decode_audit_mode_outcome,
    get_predicted_governance_state,
)
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.code_reviews import validate_credential_chain
from comity.node.derived_state.exports import build_review_command, get_column_allowlist, get_export_kind
from comity.node.derived_state.returned_columns import find_returned_columns
from comity.node.messages.catalog import find_catalog_entry
from comity.node.messages.escaping import quote_for_shell
from comity.node.messages.reason_text import describe_cause_with_columns
from comity.node.messages.remedies import fill_command_placeholders
from comity.node.store.rows import ObservationRow
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.column_classes import compute_matching_keys
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import escape_column_name, qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.client.governance_responses import AuditModeEntry, AuditModeReport, ClassificationGap

_OUTCOME_ORDER: Final = ("refuse", "held", "defer", "restrict", "execute", UNGOVERNED)
"""The outcomes in the order in which the report lists them, worst first."""
_SAME_STEP: Final = "it is an input of the same step"
_PASSING_OUTCOMES: Final = frozenset({"execute", "restrict"})


def build_audit_mode_report(core: CoalitionCore, pattern: str = "", since: int = 0) -> AuditModeReport:
    """Report how the steps for assets in audit mode would have been decided, by asset and reason.

    Args:
        pattern: include only the assets that match this pattern. The member may be omitted for this organization's
            assets.
        since: include only the reasons that were observed at or after this time.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, if the pattern is invalid.
    """
    try:
        member = core.identity.member
        domains = core.coalitions.collect_writer_domains()
        asset_pattern = qualify_asset_pattern(
            pattern or ALL_ASSETS_PATTERN, member=member, domains=domains, of_everybody=True
        )
    except ConfigError as exc:
        raise RequestRefusedError("form_invalid", str(exc), 422) from exc
    rows = [_refuse_returned_personal_columns(core, row) for row in core.store.list_observations()]
    latest_reasons = _collect_latest_reasons(core, rows)
    matching = [
        row
        for row in rows
        if row.asset and row.updated >= since and matches_pattern(asset_pattern, row.asset)
    ]
    reported = sorted((row for row in matching if row.asset in latest_reasons), key=_build_sort_key)
    assets = {row.asset for row in reported}
    ungoverned = {asset for asset in assets if _is_ungoverned(core, asset, latest_reasons)}
    readers = _map_downstream_assets(latest_reasons)
    policy = compute_active_policy_digest(core)
    entries = [
        _build_report_entry(core, row, latest_reasons, readers, policy)
        for row in reported
        if row.asset not in ungoverned
    ]
    return {
        "patterns": list(core.read_audit_mode().patterns),
        "assets": len(assets),
        "ungoverned": sorted(ungoverned),
        "enforced": sorted({row.asset for row in matching} - assets),
        "observations": [entry for entry in entries if entry["outcome"] != UNGOVERNED or entry["in_newest"]],
        "gaps": [
            {"first": int(row.reason.removeprefix(GAP)), "last": row.updated}
            for row in rows
            if not row.asset and row.updated >= since and row.reason != ALIVE
        ],
        "left_open": list(_iter_classification_gaps(core, sorted(assets), latest_reasons)),
    }


def _refuse_returned_personal_columns(core: CoalitionCore, row: ObservationRow) -> ObservationRow:
    """Turn a restriction into a refusal if the export returned a personal column that its allowlist keeps.

    The permit only withholds such a column, but the step fails if it has the column, which is known after it has run.
    """
    observation = decode_audit_mode_outcome(row) if row.asset else None
    if observation is None or (observation.outcome, observation.cause.code) != ("restrict", "personal_kept"):
        return row
    returned = find_returned_columns(core, row.asset)
    kept = str(observation.cause.parameters.get("columns", "")).casefold().split(",")
    if returned is None or not any(escape_column_name(name).casefold() in kept for name in returned.columns):
        return row
    for other in map(decode_audit_mode_outcome, core.store.list_observations(row.asset)):
        if other.is_reported and other.cause.code == "personal_kept" and other.noted >= observation.noted:
            return row
    state = msgspec.json.encode(msgspec.structs.replace(observation, outcome="refuse"))
    return ObservationRow(row.asset, row.reason, state, row.updated)


def _iter_classification_gaps(
    core: CoalitionCore, assets: Iterable[str], latest_reasons: LatestReasons
) -> Iterator[ClassificationGap]:
    """Yield warnings about columns that may be missing a class, for the audit mode report.

    There are two cases: an unclassified column that probably needs a class, and an ungoverned asset that derives from
    classified columns, so that their classes don't reach downstream tables.
    """
    governance = core.record_set.get_governance()
    if governance is None:
        return
    classified = index_classified_columns(
        rule for bundle in governance.policies for rule in bundle.policy.assets
    )
    for asset in assets:
        observation = latest_reasons[asset][0]
        state = None if governance.is_governed(asset) else get_predicted_governance_state(core, asset)
        if state is not None and state.column_classes:
            yield build_propagation_gap_notice(asset, state.column_classes[0].origin or "its inputs")
        contacts = _find_unclassified_personal_columns(core, governance, asset, observation)
        for gap in find_unclassified_columns(classified, asset, observation.unclassed, contacts):
            if contacts and get_export_kind(governance, asset) in ("any", "open"):
                gap["message"] += ". The PII scan would refuse this export"
            yield gap


def _find_unclassified_personal_columns(
    core: CoalitionCore, governance: Governance, asset: str, observation: AuditModeOutcome
) -> dict[str, str]:
    """Find the columns whose values look like personal data, but that are neither classified nor marked as plain."""
    if not observation.contacts:
        return {}
    decided = find_plain_column_keys(governance, asset, ("", asset)).union(
        *get_policy_column_classes(governance, asset).values()
    )
    # An output's state omits the declared columns that would be dropped, but the states of its inputs include their
    # names.
    for state in filter(
        None, (get_predicted_governance_state(core, name) for name in (asset, *observation.inputs))
    ):
        decided.update(*unpack_column_classes(governance, state.column_classes).values())
    return {
        name: kind
        for name, kind in observation.contacts.items()
        if decided.isdisjoint({ALL_COLUMNS_KEY, *compute_matching_keys(escape_column_name(name))})
    }


LatestReasons: TypeAlias = Mapping[str, list[AuditModeOutcome]]
"""For each asset that is not enforced, the reasons that were observed in its latest run."""


def _collect_latest_reasons(core: CoalitionCore, rows: Iterable[ObservationRow]) -> LatestReasons:
    governance = core.record_set.get_governance()
    audit_scope = core.read_audit_mode()
    by_asset: dict[str, list[AuditModeOutcome]] = {}
    for row in rows:
        is_enforced = (
            governance is not None and governance.is_governed(row.asset) and not audit_scope.covers(row.asset)
        )
        if row.asset and not is_enforced:
            by_asset.setdefault(row.asset, []).append(decode_audit_mode_outcome(row))
    return {
        asset: [
            observation
            for observation in observations
            if observation.noted == max(other.noted for other in observations)
        ]
        for asset, observations in by_asset.items()
    }


def _is_ungoverned(core: CoalitionCore, asset: str, latest_reasons: LatestReasons) -> bool:
    """Check that no policy covers an asset, and that none covers any input of the asset's latest run."""
    governance = core.record_set.get_governance()
    is_governed = governance is not None and governance.is_governed(asset)
    return not is_governed and all(observation.outcome == UNGOVERNED for observation in latest_reasons[asset])


def _map_downstream_assets(latest_reasons: LatestReasons) -> dict[str, list[str]]:
    """Map each asset to the assets whose latest run read it."""
    readers: defaultdict[str, set[str]] = defaultdict(set)
    for asset, observations in latest_reasons.items():
        for name in {
            name
            for observation in observations
            for name in observation.inputs
            if name not in observation.of_others
        } - {asset}:
            readers[name].add(asset)
    return {name: sorted(assets) for name, assets in readers.items()}


def _build_sort_key(row: ObservationRow) -> tuple[str, int]:
    return row.asset, _OUTCOME_ORDER.index(decode_audit_mode_outcome(row).outcome)


def _build_report_entry(
    core: CoalitionCore,
    row: ObservationRow,
    latest_reasons: LatestReasons,
    readers: Mapping[str, list[str]],
    policy: str,
) -> AuditModeEntry:
    observation = decode_audit_mode_outcome(row)
    in_newest = observation in latest_reasons[row.asset]
    outdated = observation.policy != policy
    advice, command = (
        _suggest_next_action(core, row.asset, observation, latest_reasons)
        if in_newest and not outdated
        else ("", "")
    )
    withholds = in_newest and observation.outcome == "restrict" and observation.cause.code != "kept_apart"
    columns = str(observation.cause.parameters.get("columns", "")).replace(",", ", ")
    if not columns and (classes := observation.cause.parameters.get("column_classes")):
        columns = f"the columns with the class {str(classes).replace(',', ' or ')}"
    if advice and withholds and columns and observation.own_store:
        advice += f". If the asset is a database table, first allow NULL in {columns}"
    return {
        "asset": row.asset,
        "outcome": observation.outcome,
        "code": observation.cause.code,
        "rule": observation.cause.rule,
        "message": describe_cause_with_columns(observation.cause) if observation.cause.code else "",
        "runs": observation.runs,
        "partitions": observation.partitions,
        "first": observation.since,
        "last": row.updated,
        "in_newest": in_newest,
        "outdated": outdated,
        "readers": readers.get(row.asset, []) if withholds else [],
        "advice": advice,
        "command": command,
    }


def _suggest_next_action(
    core: CoalitionCore, asset: str, observation: AuditModeOutcome, latest_reasons: LatestReasons
) -> tuple[str, str]:
    """Suggest what to do next about one result that audit mode reported for an asset.

    Return the advice and a command to run. The command is empty if there is none.
    """
    if get_default_environment(core) == LOCAL_REALM:
        # A local node gets its rules from the project's files. Without those files, every asset is in audit mode.
        advice = "write rules for the project, then run it again to see what would be withheld in production"
        return advice, "comity policy template comity --dagster ."
    if observation.hint:
        return format_clause(observation.hint), ""
    if observation.outcome in _PASSING_OUTCOMES:
        if any(reason.outcome not in _PASSING_OUTCOMES for reason in latest_reasons[asset]):
            return "first resolve whatever blocks this asset; this restriction will still apply afterward", ""
        return _suggest_enforcement(core, asset, observation, latest_reasons)
    if observation.cause.code == "input_without_lineage":
        return _suggest_lineage_fix(core, str(observation.cause.parameters["asset"]), observation)
    need = next(iter(observation.needs), None)
    if need is not None and need.code == "approval":
        authority_class = str(need.parameters.get("class", ""))
        if not _has_authority_class_holder(core, authority_class):
            command = (
                "comity credential issue --subject SUBJECT --kind person --class"
                f" {quote_for_shell(authority_class)} --public FILE"
            )
            return (
                f"no one can approve it yet, so issue a credential with the authority class {authority_class}",
                command,
            )
        advice, command = _suggest_enforcement(core, asset, observation, latest_reasons)
        return (
            f"each run will need approval from someone with the authority class {authority_class}, so notify them and"
            f" then {advice}"
        ), command
    coded_reason = need or observation.cause
    page = find_catalog_entry(coded_reason.code, *(("need",) if need is not None else ("node", "cause")))
    if page is None:
        advice = f"change the policy rule {observation.cause.rule}, or change what the step requests"
        return advice, "comity coalition show --full"
    commands = fill_command_placeholders(
        page.commands, coded_reason.parameters, {"assets": [{"asset": asset}]}
    )
    return page.how, next(iter(commands), "")


def _suggest_enforcement(
    core: CoalitionCore, asset: str, observation: AuditModeOutcome, latest_reasons: LatestReasons
) -> tuple[str, str]:
    """Return advice and a command for switching an asset from audit mode to enforcement.

    The asset's inputs must be enforced first, because only enforced steps produce versions with lineage.
    """
    first, explanation = _find_first_asset_to_enforce(core, asset, observation, latest_reasons)
    if export := next((name for name in (asset, first) if _needs_allowlist(core, name)), ""):
        advice = (
            f"choose the columns that {format_local_asset_name(core, export)} may export, because once it is"
            " enforced, its step fails without a `keep` allowlist"
        )
        return advice, build_review_command(core)
    if first == asset and (without_lineage := _find_input_without_lineage(core, observation)):
        return _suggest_lineage_fix(core, without_lineage, observation)
    if first != asset:
        display_name = format_local_asset_name(core, first)
        if any(reason.outcome not in _PASSING_OUTCOMES for reason in latest_reasons.get(first, ())):
            return f"first resolve the issues reported for {display_name}, because {explanation}", ""
        advice = f"enforce {display_name} first, because {explanation}"
    elif observation.outcome == "execute":
        advice = "enforce it, since no rule blocks it"
    else:
        advice = "enforce it if this outcome is what you want; otherwise, change " + (
            f"the rule {observation.cause.rule}" if observation.cause.rule else "the policy"
        )
    return advice, f"comity audit-mode end {quote_for_shell(format_local_asset_name(core, first))}"


def _needs_allowlist(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset is a closed export that returned a table but has no allowlist. An upload needs none."""
    returned = find_returned_columns(core, asset)
    if returned is None or not returned.columns:
        return False
    # A model that an exposure reads needs an entry, which may be `internal`.
    sign = "" if returned.sign.startswith(EXPOSURE_REASON_PREFIX) else returned.sign
    return get_column_allowlist(core, asset, sign) == ()


def _find_first_asset_to_enforce(
    core: CoalitionCore, asset: str, observation: AuditModeOutcome, latest_reasons: LatestReasons
) -> tuple[str, str]:
    """Find the upstream asset that must leave audit mode first, before `asset` can be enforced.

    Return the furthest upstream asset that is still in audit mode, with an explanation. If all inputs are already
    enforced, the result is `asset` itself.

    A step is enforced as a whole, so every input of the step counts as upstream of every output. This is true even for
    an output that reads nothing, such as a dbt seed.
    """
    audit_scope = core.read_audit_mode()
    visited = {asset}
    explanation = ""
    while upstream := [
        name for name in observation.inputs if audit_scope.covers(name) and name not in visited
    ]:
        asset = next((name for name in upstream if name not in observation.of_others), upstream[0])
        explanation = explanation or (_SAME_STEP if asset in observation.of_others else "it is upstream")
        visited.add(asset)
        if asset not in latest_reasons:
            break
        observation = latest_reasons[asset][0]
    return asset, explanation


def _suggest_lineage_fix(core: CoalitionCore, asset: str, observation: AuditModeOutcome) -> tuple[str, str]:
    """Return advice and a command for giving lineage to an input that has none.

    The input's existing data doesn't need to be adopted if every run recreates it.
    """
    display_name = format_local_asset_name(core, asset)
    if core.read_audit_mode().covers(asset):
        return (
            f"enforce {display_name} first, because {_SAME_STEP}",
            f"comity audit-mode end {quote_for_shell(display_name)}",
        )
    if asset in observation.beside:
        return (
            (
                f"keep running it together with {display_name}, which will get lineage the next time it is"
                " materialized"
            ),
            "",
        )
    return (
        f"materialize {display_name} again, or adopt its existing data",
        f"comity adopt {quote_for_shell(display_name)}",
    )


def _find_input_without_lineage(core: CoalitionCore, observation: AuditModeOutcome) -> str:
    """Find an input that has moved from audit mode to enforcement but has no version with lineage yet.

    Return an empty string if there is no such input.
    """
    realm = get_default_environment(core)
    without_lineage = (
        name for name in observation.inputs if not list_effective_heads(core, name, realm=realm)
    )
    return next(without_lineage, "")


def _has_authority_class_holder(core: CoalitionCore, name: str) -> bool:
    credentials = (
        r
        for r in core.record_set.list_by_type(Credential)
        if name in expand_authority_classes(core, r.body.classes)
    )
    return any(
        isinstance(validate_credential_chain(core, record.id), CredentialChain) for record in credentials
    )
