"""Adds the filter lists that a step needs as extra inputs, and refuses the step if a list may be stale."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache
from itertools import chain

from comity.attestation.evaluation.evaluation_context import CompiledPolicy
from comity.attestation.policy.count_lint import list_rule_obligations
from comity.attestation.policy.rules import ParsedRule
from comity.attestation.policy.satisfiability import is_satisfiable_for_assets
from comity.attestation.policy.vocabulary import PolicyNames
from comity.node.access_checks.request import CoalitionVersion
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason, InputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.filter_lists import (
    collect_applied_restrictions,
    find_filter_list_gap,
    get_filter_list_ids,
    require_current_filter_lists,
)
from comity.node.derived_state.record_limits import suggest_upgrade
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.deciding_coalitions import find_latest_input_version
from comity.node.intents.drafting.drafts import resolve_output_asset_ids
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Policy
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.value_obligations import GRACE_PERIOD_PARAMETER, LIST_FILTERS
from comity.protocol.limits import BODY_BYTES_MAX
from comity.protocol.pooling.records import is_site_response_asset
from comity.protocol.serialization.encoding import decode, encode


def add_filter_list_inputs(core: CoalitionCore, request: StepRequest) -> StepRequest:
    """Return a copy of a step request whose inputs include the filter lists that apply to its outputs.

    This makes the step wait until each list exists, and makes its record reference the version of the list that it
    used.
    """
    names = _find_filter_lists_by_output(core, request)
    if not names:
        return request
    # A site response is computed from the rows that remain after its extract was filtered, so it depends on the same
    # lists.
    names |= {
        asset: sorted(set[str]().union(*names.values())) for asset in names if is_site_response_asset(asset)
    }
    list_ids = {resolve_asset_id(core, name) for name in _iter_list_names(names)}
    for entry in request.inputs:
        if entry.generation and resolve_asset_id(core, entry.asset) in list_ids:
            text = f"{entry.asset} is a filter list, so a step must read its latest version."
            raise RequestRefusedError(
                "input_without_lineage", text, 409, "Materialize it with this dbt target."
            )
    known = names.keys() | {resolve_asset_id(core, entry.asset) for entry in request.inputs}
    new = sorted({name for name in _iter_list_names(names) if resolve_asset_id(core, name) not in known})
    outputs = [
        output
        if output.reads is None
        else replace(
            output, reads=list(dict.fromkeys([*output.reads, *names[resolve_asset_id(core, output.asset)]]))
        )
        for output in request.outputs
    ]
    return replace(request, inputs=[*request.inputs, *map(InputSpec, new)], outputs=outputs)


def list_step_filter_lists(core: CoalitionCore, request: StepRequest) -> list[str]:
    """Return the IDs of the filter lists that rules can apply to any of a step's outputs."""
    names = set[str]().union(*_find_filter_lists_by_output(core, request).values())
    return sorted(resolve_asset_id(core, name) for name in names)


def find_filter_list_reads(core: CoalitionCore, request: StepRequest) -> dict[str, dict[str, bool]]:
    """Return, for each output and each of a step's filter lists, whether the step's own code reads the list.

    Pass the request from before `add_filter_list_inputs`. A list that a dbt model depends on is omitted, because the
    dependency doesn't show whether the model's SQL reads it.
    """
    lists = list_step_filter_lists(core, request)
    if not lists:
        return {}
    inputs = {entry.asset for entry in request.inputs}
    unloaded = {resolve_asset_id(core, name) for name in request.unloaded}
    reads: dict[str, dict[str, bool]] = {}
    for output in {output.asset: output for output in request.outputs}.values():
        declared = {
            resolve_asset_id(core, name) for name in (inputs if output.reads is None else output.reads)
        }
        reads[resolve_asset_id(core, output.asset)] = {
            name: name in declared - unloaded
            for name in lists
            if not (output.model_code and name in declared)
        }
    return reads


def _find_filter_lists_by_output(core: CoalitionCore, request: StepRequest) -> dict[str, list[str]]:
    """Map each output of a step to the filter lists that rules can apply to it.

    The result is empty if no policy has a rule with a filter list.
    """
    bundles: list[CompiledPolicy] = []
    for coalition_core in core.coalitions.list_cores_with_replacement(core):
        bundles.extend(bundle for bundle in coalition_core.policies if "_listed" in bundle.policy.rules)
    assets = resolve_output_asset_ids(core, request).values() if bundles else ()
    return {asset: _find_asset_filter_lists(bundles, asset) for asset in assets}


def _iter_list_names(names_by_output: Mapping[str, list[str]]) -> Iterator[str]:
    for names in names_by_output.values():
        yield from names


def _find_asset_filter_lists(bundles: Iterable[CompiledPolicy], asset: str) -> list[str]:
    obligations = (
        obligation for bundle in bundles for obligation in find_filter_list_obligations(bundle, asset)
    )
    return sorted({str(obligation.parameters["list"]) for obligation in obligations})


def find_filter_list_obligations(bundle: CompiledPolicy, asset: str) -> list[Obligation]:
    """Return the filter list obligations that a policy's rules can place on an asset."""
    rule = bundle.find_asset_rule(asset)
    demands = (
        _index_list_rules_by_pattern(encode(bundle.policy)).get(rule.pattern, []) if rule is not None else []
    )
    return [
        obligation
        for obligation, parsed_rule in demands
        if is_satisfiable_for_assets((asset, get_extract_source(asset) or asset), parsed_rule.policy)
    ]


def is_filter_list(core: CoalitionCore, asset: str) -> bool:
    """Check whether a policy in any of the node's coalitions filters rows with an asset, which is given by its ID."""
    for coalition in core.coalitions:
        for bundle in coalition.policies:
            demands = chain.from_iterable(_index_list_rules_by_pattern(encode(bundle.policy)).values())
            if asset in get_filter_list_ids(core, (obligation for obligation, _ in demands)):
                return True
    return False


@lru_cache(maxsize=16)
def _index_list_rules_by_pattern(encoded: bytes) -> dict[str, list[tuple[Obligation, ParsedRule]]]:
    """Index a policy's filter list obligations by the asset pattern that they apply to.

    The policy is passed as encoded bytes. Each key is the pattern of an `[[assets]]` entry, and each value is a list of
    `(obligation, rule)` pairs.
    """
    policy = decode(encoded, Policy, BODY_BYTES_MAX)
    lists = dict[str, list[tuple[Obligation, ParsedRule]]]()
    for demand in list_rule_obligations(policy.rules, PolicyNames.from_policy(policy, None)):
        name = demand.obligation.parameters.get("list")
        if demand.obligation.code in LIST_FILTERS and demand.entry is not None and isinstance(name, str):
            lists.setdefault(demand.entry[1].pattern, []).append((demand.obligation, demand.parsed_rule))
    return lists


def find_filter_list_version(core: CoalitionCore, intent: bytes, name: str) -> CoalitionVersion | None:
    """Return the version of a filter list that a step reads in any of its coalitions.

    Return `None` unless the step reads exactly one, unpartitioned version.
    """
    asset = resolve_asset_id(core, name)
    by_partition = dict[str, CoalitionVersion]()
    for coalition_core, intent_id in list_linked_intents(core, intent):
        intent_record = coalition_core.record_set.get(intent_id, Intent)
        for version in coalition_core.record_set.get_all(
            intent_record.body.collect_input_ids() if intent_record is not None else (), MaterializationRecord
        ):
            if version.body.asset == asset:
                by_partition[version.body.partition] = coalition_core, version
    return by_partition.get("") if len(by_partition) == 1 else None


def require_withdrawal_period_support(core: CoalitionCore) -> None:
    """Raise an error if a coalition's protocol version is too old to enforce withdrawal periods.

    A withdrawal period limits how long data stays usable after a person in it withdraws consent. A coalition that can't
    enforce the limit would accept derived data indefinitely.

    Raises:
        `RequestRefusedError`: `crossing_not_possible`.
    """
    if core.record_set.edition < Edition.FOURTH:
        text = (
            f"A rule with `{GRACE_PERIOD_PARAMETER}` applies to this data, but {core.name} does not support withdrawal"
            " periods yet."
        )
        raise RequestRefusedError("crossing_not_possible", text, 409, suggest_upgrade(core.name))


def require_step_filter_lists_current(
    core: CoalitionCore, request: StepRequest, obligations: Iterable[Obligation | CodedReason]
) -> None:
    """Refuse a step if a filter list in its obligations, or a list applied to its inputs, may be stale.

    Args:
        obligations: The obligations that the step's permit would have. They are iterated only if a list may be stale.

    Raises:
        `RequestRefusedError`: for the same reasons as `require_current_filter_lists`.
    """
    names = _find_filter_lists_by_output(core, request)
    is_restored = core.restore_state.find_unconfirmed_restore() is not None
    if not request.outputs or not (is_restored or any(names.values())):
        return
    realm = predict_environment(core, request.credential, request.ticket)
    if not is_restored:
        if find_filter_list_gap(core, _iter_list_names(names), realm):
            require_current_filter_lists(core, get_filter_list_ids(core, obligations) - names.keys(), realm)
        return
    slots = ((resolve_asset_id(core, version.asset), version.partition) for version in request.inputs)
    versions = (find_latest_input_version(core.coalitions, *slot, realm) for slot in slots)
    applied = collect_applied_restrictions(
        core, (record for version in versions if version for record in version.records.values())
    )
    lists = get_filter_list_ids(core, (*applied, *obligations))
    outputs = set(resolve_output_asset_ids(core, request).values())
    # Exempt the step that rematerializes a list, because it may read a table to which that list was applied.
    require_current_filter_lists(core, lists - outputs if len(outputs) == 1 else lists, realm)
