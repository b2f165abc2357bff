"""`comity audit-mode report`: how steps would have been decided, which columns lack a class, and what to do next."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import EVERY, classes_given, plain_keys, unpacked
from comity.node.client.audit_mode_file import EVERYTHING
from comity.node.client.local_node import REALM as LOCAL_REALM
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.coalition.unclassified_columns import classes_end, names_classed, unclassed_columns
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing_heads
from comity.node.derived_state.approvers import classes_held
from comity.node.derived_state.assets import named_here
from comity.node.derived_state.audit_mode_outcomes import (
    ALIVE,
    GAP,
    UNGOVERNED,
    AuditModeOutcome,
    policy_in_force,
    seen_in,
    state_foreseen,
)
from comity.node.derived_state.automation_credentials import usual_realm
from comity.node.derived_state.code_reviews import chain_now
from comity.node.messages.catalog import page_for
from comity.node.messages.escaping import word
from comity.node.messages.reason_text import with_columns
from comity.node.messages.remedies import completed
from comity.node.store.rows import ObservationRow
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.column_classes import keys_of
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import pattern_matches
from comity.protocol.serialization.name_escaping import column_spelled, whole_pattern

if TYPE_CHECKING:
    from comity.node.client.governance_responses import AuditModeEntry, AuditModeReport, ClassificationGap

_ORDER: Final = ("refuse", "held", "defer", "restrict", "execute", UNGOVERNED)
"""The outcomes in the order in which the report lists them: the worst first."""
_SAME_STEP: Final = "it is an input of the same step"
_PASSES: Final = frozenset({"execute", "restrict"})


def report(core: CoalitionCore, pattern: str = "", since: int = 0) -> AuditModeReport:
    """How the steps of assets under observation would have been decided, by asset and reason.

    Args:
        pattern: only assets that match it. Own assets need no member.
        since: only reasons that were seen since then.

    Raises:
        Refused: `form_invalid`.
    """
    try:
        member, domains = core.identity.member, core.coalitions.domains()
        wanted = whole_pattern(pattern or EVERYTHING, member=member, domains=domains, of_everybody=True)
    except ConfigError as exc:
        raise RequestRefusedError("form_invalid", str(exc), 422) from exc
    rows = core.store.observations()
    newest = _newest_reasons(core, rows)
    asked = [row for row in rows if row.asset and row.updated >= since and pattern_matches(wanted, row.asset)]
    shown = sorted((row for row in asked if row.asset in newest), key=_order)
    assets = {row.asset for row in shown}
    ungoverned = {asset for asset in assets if _is_ungoverned(core, asset, newest)}
    readers, policy = _readers_by_asset(newest), policy_in_force(core)
    entries = [_entry(core, row, newest, readers, policy) for row in shown if row.asset not in ungoverned]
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
        "left_open": list(_left_open(core, sorted(assets), newest)),
    }


def _left_open(
    core: CoalitionCore, assets: Iterable[str], newest: LatestReasons
) -> Iterator[ClassificationGap]:
    """The columns of these assets that no class reaches, and the assets at which classes end."""
    governance = core.holdings.governance()
    if governance is None:
        return
    classed = names_classed(rule for bundle in governance.bundles for rule in bundle.policy.assets)
    for asset in assets:
        seen = newest[asset][0]
        state = None if governance.governs(asset) else state_foreseen(core, asset)
        if state is not None and state.column_classes:
            yield classes_end(asset, state.column_classes[0].origin or "its inputs")
        contacts = _contacts_without_class(core, governance, asset, seen)
        yield from unclassed_columns(classed, asset, seen.unclassed, contacts)


def _contacts_without_class(
    core: CoalitionCore, governance: Governance, asset: str, seen: AuditModeOutcome
) -> dict[str, str]:
    """The columns whose values look personal, and that neither have a class nor are called plain."""
    if not seen.contacts:
        return {}
    decided = plain_keys(governance, asset, ("", asset)).union(*classes_given(governance, asset).values())
    # The state of an output lacks the declared columns that would be dropped. Those of its inputs have their names.
    for state in filter(None, (state_foreseen(core, name) for name in (asset, *seen.inputs))):
        decided.update(*unpacked(governance, state.column_classes).values())
    return {
        name: kind
        for name, kind in seen.contacts.items()
        if decided.isdisjoint({EVERY, *keys_of(column_spelled(name))})
    }


LatestReasons: TypeAlias = Mapping[str, list[AuditModeOutcome]]
"""By asset that is not enforced: the reasons of its newest run."""


def _newest_reasons(core: CoalitionCore, rows: Iterable[ObservationRow]) -> LatestReasons:
    governance, observed = core.holdings.governance(), core.read_audit_mode()
    by_asset: dict[str, list[AuditModeOutcome]] = {}
    for row in rows:
        is_enforced = (
            governance is not None and governance.governs(row.asset) and not observed.covers(row.asset)
        )
        if row.asset and not is_enforced:
            by_asset.setdefault(row.asset, []).append(seen_in(row))
    return {
        asset: [seen for seen in listed if seen.noted == max(other.noted for other in listed)]
        for asset, listed in by_asset.items()
    }


def _is_ungoverned(core: CoalitionCore, asset: str, newest: LatestReasons) -> bool:
    """Whether no policy covers an asset, nor did one cover an input of its newest run."""
    governance = core.holdings.governance()
    is_named = governance is not None and governance.governs(asset)
    return not is_named and all(seen.outcome == UNGOVERNED for seen in newest[asset])


def _readers_by_asset(newest: LatestReasons) -> dict[str, list[str]]:
    """By asset: the assets whose newest run read it."""
    readers: defaultdict[str, set[str]] = defaultdict(set)
    for asset, listed in newest.items():
        for name in {name for seen in listed for name in seen.inputs if name not in seen.of_others} - {asset}:
            readers[name].add(asset)
    return {name: sorted(assets) for name, assets in readers.items()}


def _order(row: ObservationRow) -> tuple[str, int]:
    return row.asset, _ORDER.index(seen_in(row).outcome)


def _entry(
    core: CoalitionCore,
    row: ObservationRow,
    newest: LatestReasons,
    readers: Mapping[str, list[str]],
    policy: str,
) -> AuditModeEntry:
    seen = seen_in(row)
    in_newest = seen in newest[row.asset]
    outdated = seen.policy != policy
    advice, command = _advice(core, row.asset, seen, newest) if in_newest and not outdated else ("", "")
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
        "message": with_columns(seen.cause) if seen.cause.code else "",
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


def _advice(
    core: CoalitionCore, asset: str, seen: AuditModeOutcome, newest: LatestReasons
) -> tuple[str, str]:
    """The next thing to do about a reason, and the command for it if there is one."""
    if usual_realm(core) == LOCAL_REALM:
        # Its rules are files of the project. Without them it has everything under observation.
        advice = "write rules for the project, then run it again to see what would be withheld in production"
        return advice, "comity policy template comity --dagster ."
    if seen.hint:
        return format_clause(seen.hint), ""
    if seen.outcome in _PASSES:
        if any(reason.outcome not in _PASSES for reason in newest[asset]):
            return "first resolve whatever blocks this asset; this restriction will still apply afterward", ""
        return _enforcing_advice(core, asset, seen, newest)
    if seen.cause.code == "input_without_lineage":
        return _adopting_advice(core, str(seen.cause.parameters["asset"]), seen)
    need = next(iter(seen.needs), None)
    if need is not None and need.code == "approval":
        wanted = str(need.parameters.get("class", ""))
        if not _class_has_holder(core, wanted):
            command = f"comity credential issue --subject SUBJECT --kind person --class {word(wanted)} --public FILE"
            return (
                f"no one can approve it yet, so issue a credential with the authority class {wanted}",
                command,
            )
        advice, command = _enforcing_advice(core, asset, seen, newest)
        return (
            f"each run will need approval from someone with the authority class {wanted}, so notify them and"
            f" then {advice}"
        ), command
    term = need or seen.cause
    page = page_for(term.code, *(("need",) if need is not None else ("node", "cause")))
    if page is None:
        advice = f"change the policy rule {seen.cause.rule}, or change what the step requests"
        return advice, "comity coalition show --full"
    commands = completed(page.commands, term.parameters, {"assets": [{"asset": asset}]})
    return page.how, next(iter(commands), "")


def _enforcing_advice(
    core: CoalitionCore, asset: str, seen: AuditModeOutcome, newest: LatestReasons
) -> tuple[str, str]:
    """How to enforce an asset. Its inputs come first, because only enforced steps make versions with lineage."""
    first, why = _first_to_enforce(core, asset, seen, newest)
    if first == asset and (lacking := _without_lineage(core, seen)):
        return _adopting_advice(core, lacking, seen)
    if first != asset:
        named = named_here(core, first)
        if any(reason.outcome not in _PASSES for reason in newest.get(first, ())):
            return f"first resolve the issues reported for {named}, because {why}", ""
        advice = f"enforce {named} first, because {why}"
    elif seen.outcome == "execute":
        advice = "enforce it, since no rule blocks it"
    else:
        advice = "enforce it if this outcome is what you want; otherwise, change " + (
            f"the rule {seen.cause.rule}" if seen.cause.rule else "the policy"
        )
    return advice, f"comity observe end {word(named_here(core, first))}"


def _first_to_enforce(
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


def _adopting_advice(core: CoalitionCore, asset: str, seen: AuditModeOutcome) -> tuple[str, str]:
    """How to give lineage to an input that has none. Its data need no record if each run makes them anew."""
    named = named_here(core, asset)
    if core.read_audit_mode().covers(asset):
        return f"enforce {named} first, because {_SAME_STEP}", f"comity observe end {word(named)}"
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
        f"comity adopt {word(named)} --file FILE",
    )


def _without_lineage(core: CoalitionCore, seen: AuditModeOutcome) -> str:
    """An input that was under observation, is enforced now, and has no version with lineage yet; empty if none is."""
    realm = usual_realm(core)
    lacking = (name for name in seen.inputs if not standing_heads(core, name, realm=realm))
    return next(lacking, "")


def _class_has_holder(core: CoalitionCore, name: str) -> bool:
    held = (r for r in core.holdings.every(Credential) if name in classes_held(core, r.body.classes))
    return any(isinstance(chain_now(core, record.id), CredentialChain) for record in held)
