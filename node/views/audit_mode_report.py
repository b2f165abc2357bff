"""`comity audit-mode report`: how steps would have been decided, which columns lack a class, and what to do next."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    EVERY,
    find_plain_column_keys,
    get_policy_column_classes,
    unpack_column_classes,
)
from comity.node.client.audit_mode_file import EVERYTHING
from comity.node.client.local_node import REALM as LOCAL_REALM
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

_ORDER: Final = ("refuse", "held", "defer", "restrict", "execute", UNGOVERNED)
"""The outcomes in the order in which the report lists them: the worst first."""
_SAME_STEP: Final = "it is an input of the same step"
_PASSES: Final = frozenset({"execute", "restrict"})


def build_audit_mode_report(core: CoalitionCore, pattern: str = "", since: int = 0) -> AuditModeReport:
    """How the steps of assets under observation would have been decided, by asset and reason.

    Args:
        pattern: only assets that match it. Own assets need no member.
        since: only reasons that were seen since then.

    Raises:
        Refused: `form_invalid`.
    """
    try:
        member, domains = core.identity.member, core.coalitions.collect_writer_domains()
        wanted = qualify_asset_pattern(
            pattern or EVERYTHING, member=member, domains=domains, of_everybody=True
        )
    except ConfigError as exc:
        raise RequestRefusedError("form_invalid", str(exc), 422) from exc
    rows = core.store.list_observations()
    newest = _collect_latest_reasons(core, rows)
    asked = [row for row in rows if row.asset and row.updated >= since and matches_pattern(wanted, row.asset)]
    shown = sorted((row for row in asked if row.asset in newest), key=_build_sort_key)
    assets = {row.asset for row in shown}
    ungoverned = {asset for asset in assets if _is_ungoverned(core, asset, newest)}
    readers, policy = _map_downstream_assets(newest), compute_active_policy_digest(core)
    entries = [
        _build_report_entry(core, row, newest, readers, policy)
        for row in shown
        if row.asset not in ungoverned
    ]
    return {
        "patterns": list(core.read_audit_mode().patterns),
        "assets": len(assets),
        "ungoverned": sorted(ungoverned),
        "enforced": sorted({row.asset for row in asked} - assets),
        "observations": [entry for entry in entries if entry["outcome"] != UNGOVERNED or entry["in_newest"]],
        "gaps": [
            {"first": int(row.reason.removeprefix(GAP)), "last": row.updated}
            for row in rows
            if not row.asset and row.updated >= since and row.reason != ALIVE
        ],
        "left_open": list(_iter_classification_gaps(core, sorted(assets), newest)),
    }


def _iter_classification_gaps(
    core: CoalitionCore, assets: Iterable[str], newest: LatestReasons
) -> Iterator[ClassificationGap]:
    """The columns of these assets that no class reaches, and the assets at which classes end."""
    governance = core.holdings.get_governance()
    if governance is None:
        return
    classed = index_classified_columns(rule for bundle in governance.bundles for rule in bundle.policy.assets)
    for asset in assets:
        seen = newest[asset][0]
        state = None if governance.is_governed(asset) else get_predicted_governance_state(core, asset)
        if state is not None and state.column_classes:
            yield build_propagation_gap_notice(asset, state.column_classes[0].origin or "its inputs")
        contacts = _find_unclassified_personal_columns(core, governance, asset, seen)
        yield from find_unclassified_columns(classed, asset, seen.unclassed, contacts)


def _find_unclassified_personal_columns(
    core: CoalitionCore, governance: Governance, asset: str, seen: AuditModeOutcome
) -> dict[str, str]:
    """The columns whose values look personal, and that neither have a class nor are called plain."""
    if not seen.contacts:
        return {}
    decided = find_plain_column_keys(governance, asset, ("", asset)).union(
        *get_policy_column_classes(governance, asset).values()
    )
    # The state of an output lacks the declared columns that would be dropped. Those of its inputs have their names.
    for state in filter(None, (get_predicted_governance_state(core, name) for name in (asset, *seen.inputs))):
        decided.update(*unpack_column_classes(governance, state.column_classes).values())
    return {
        name: kind
        for name, kind in seen.contacts.items()
        if decided.isdisjoint({EVERY, *compute_matching_keys(escape_column_name(name))})
    }


LatestReasons: TypeAlias = Mapping[str, list[AuditModeOutcome]]
"""By asset that is not enforced: the reasons of its newest run."""


def _collect_latest_reasons(core: CoalitionCore, rows: Iterable[ObservationRow]) -> LatestReasons:
    governance, observed = core.holdings.get_governance(), core.read_audit_mode()
    by_asset: dict[str, list[AuditModeOutcome]] = {}
    for row in rows:
        is_enforced = (
            governance is not None and governance.is_governed(row.asset) and not observed.covers(row.asset)
        )
        if row.asset and not is_enforced:
            by_asset.setdefault(row.asset, []).append(decode_audit_mode_outcome(row))
    return {
        asset: [seen for seen in listed if seen.noted == max(other.noted for other in listed)]
        for asset, listed in by_asset.items()
    }


def _is_ungoverned(core: CoalitionCore, asset: str, newest: LatestReasons) -> bool:
    """Whether no policy covers an asset, nor did one cover an input of its newest run."""
    governance = core.holdings.get_governance()
    is_named = governance is not None and governance.is_governed(asset)
    return not is_named and all(seen.outcome == UNGOVERNED for seen in newest[asset])


def _map_downstream_assets(newest: LatestReasons) -> dict[str, list[str]]:
    """By asset: the assets whose newest run read it."""
    readers: defaultdict[str, set[str]] = defaultdict(set)
    for asset, listed in newest.items():
        for name in {name for seen in listed for name in seen.inputs if name not in seen.of_others} - {asset}:
            readers[name].add(asset)
    return {name: sorted(assets) for name, assets in readers.items()}


def _build_sort_key(row: ObservationRow) -> tuple[str, int]:
    return row.asset, _ORDER.index(decode_audit_mode_outcome(row).outcome)


def _build_report_entry(
    core: CoalitionCore,
    row: ObservationRow,
    newest: LatestReasons,
    readers: Mapping[str, list[str]],
    policy: str,
) -> AuditModeEntry:
    seen = decode_audit_mode_outcome(row)
    in_newest = seen in newest[row.asset]
    outdated = seen.policy != policy
    advice, command = (
        _suggest_next_action(core, row.asset, seen, newest) if in_newest and not outdated else ("", "")
    )
    withholds = in_newest and seen.outcome == "restrict" and seen.cause.code != "kept_apart"
    columns = str(seen.cause.parameters.get("columns", "")).replace(",", ", ")
    if not columns and (classes := seen.cause.parameters.get("column_classes")):
        columns = f"the columns with the class {str(classes).replace(',', ' or ')}"
    if advice and withholds and columns and seen.own_store:
        advice += f". If the asset is a database table, first allow NULL in {columns}"
    return {
        "asset": row.asset,
        "outcome": seen.outcome,
        "code": seen.cause.code,
        "rule": seen.cause.rule,
        "message": describe_cause_with_columns(seen.cause) if seen.cause.code else "",
        "runs": seen.runs,
        "partitions": seen.partitions,
        "first": seen.since,
        "last": row.updated,
        "in_newest": in_newest,
        "outdated": outdated,
        "readers": readers.get(row.asset, []) if withholds else [],
        "advice": advice,
        "command": command,
    }


def _suggest_next_action(
    core: CoalitionCore, asset: str, seen: AuditModeOutcome, newest: LatestReasons
) -> tuple[str, str]:
    """The next thing to do about a reason, and the command for it if there is one."""
    if get_default_environment(core) == LOCAL_REALM:
        # Its rules are files of the project. Without them it has everything under observation.
        advice = "write rules for the project, then run it again to see what would be withheld in production"
        return advice, "comity policy template comity --dagster ."
    if seen.hint:
        return format_clause(seen.hint), ""
    if seen.outcome in _PASSES:
        if any(reason.outcome not in _PASSES for reason in newest[asset]):
            return "first resolve whatever blocks this asset; this restriction will still apply afterward", ""
        return _suggest_enforcement(core, asset, seen, newest)
    if seen.cause.code == "input_without_lineage":
        return _suggest_lineage_fix(core, str(seen.cause.parameters["asset"]), seen)
    need = next(iter(seen.needs), None)
    if need is not None and need.code == "approval":
        wanted = str(need.parameters.get("class", ""))
        if not _has_authority_class_holder(core, wanted):
            command = (
                f"comity credential issue --subject SUBJECT --kind person --class {quote_for_shell(wanted)}"
                " --public FILE"
            )
            return (
                f"no one can approve it yet, so issue a credential with the authority class {wanted}",
                command,
            )
        advice, command = _suggest_enforcement(core, asset, seen, newest)
        return (
            f"each run will need approval from someone with the authority class {wanted}, so notify them and"
            f" then {advice}"
        ), command
    term = need or seen.cause
    page = find_catalog_entry(term.code, *(("need",) if need is not None else ("node", "cause")))
    if page is None:
        advice = f"change the policy rule {seen.cause.rule}, or change what the step requests"
        return advice, "comity coalition show --full"
    commands = fill_command_placeholders(page.commands, term.parameters, {"assets": [{"asset": asset}]})
    return page.how, next(iter(commands), "")


def _suggest_enforcement(
    core: CoalitionCore, asset: str, seen: AuditModeOutcome, newest: LatestReasons
) -> tuple[str, str]:
    """How to enforce an asset. Its inputs come first, because only enforced steps make versions with lineage."""
    first, why = _find_first_asset_to_enforce(core, asset, seen, newest)
    if first == asset and (lacking := _find_input_without_lineage(core, seen)):
        return _suggest_lineage_fix(core, lacking, seen)
    if first != asset:
        named = format_local_asset_name(core, first)
        if any(reason.outcome not in _PASSES for reason in newest.get(first, ())):
            return f"first resolve the issues reported for {named}, because {why}", ""
        advice = f"enforce {named} first, because {why}"
    elif seen.outcome == "execute":
        advice = "enforce it, since no rule blocks it"
    else:
        advice = "enforce it if this outcome is what you want; otherwise, change " + (
            f"the rule {seen.cause.rule}" if seen.cause.rule else "the policy"
        )
    return advice, f"comity observe end {quote_for_shell(format_local_asset_name(core, first))}"


def _find_first_asset_to_enforce(
    core: CoalitionCore, asset: str, seen: AuditModeOutcome, newest: LatestReasons
) -> tuple[str, str]:
    """The first asset under observation on the way to this one, and why it comes first.

    It is the asset itself if its inputs are enforced. A step is enforced as a whole. So its inputs come first also for
    an asset that the step makes from none of them, such as a seed of dbt.
    """
    observed, passed, why = core.read_audit_mode(), {asset}, ""
    while above := [name for name in seen.inputs if observed.covers(name) and name not in passed]:
        asset = next((name for name in above if name not in seen.of_others), above[0])
        why = why or (_SAME_STEP if asset in seen.of_others else "it is upstream")
        passed.add(asset)
        if asset not in newest:
            break
        seen = newest[asset][0]
    return asset, why


def _suggest_lineage_fix(core: CoalitionCore, asset: str, seen: AuditModeOutcome) -> tuple[str, str]:
    """How to give lineage to an input that has none. Its data need no record if each run makes them anew."""
    named = format_local_asset_name(core, asset)
    if core.read_audit_mode().covers(asset):
        return f"enforce {named} first, because {_SAME_STEP}", f"comity observe end {quote_for_shell(named)}"
    if asset in seen.beside:
        return (
            (
                f"keep running it together with {named}, which will get lineage the next time it is"
                " materialized"
            ),
            "",
        )
    return (
        f"materialize {named} again, or adopt its existing data",
        f"comity adopt {quote_for_shell(named)} --file FILE",
    )


def _find_input_without_lineage(core: CoalitionCore, seen: AuditModeOutcome) -> str:
    """An input that was under observation, is enforced now, and has no version with lineage yet; empty if none is."""
    realm = get_default_environment(core)
    lacking = (name for name in seen.inputs if not list_effective_heads(core, name, realm=realm))
    return next(lacking, "")


def _has_authority_class_holder(core: CoalitionCore, name: str) -> bool:
    held = (
        r
        for r in core.holdings.list_by_type(Credential)
        if name in expand_authority_classes(core, r.body.classes)
    )
    return any(isinstance(validate_credential_chain(core, record.id), CredentialChain) for record in held)
