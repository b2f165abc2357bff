"""Adds the filter lists that a step needs as extra inputs, and refuses the step if a list may be stale."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from comity.attestation.evaluation.evaluation_context import CompiledPolicy
from comity.node.access_checks.list_trust import find_stale_record_error
from comity.node.access_checks.request import CoalitionVersion
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason, InputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.filter_lists import find_filter_list_obligations, get_filter_list_ids
from comity.node.derived_state.record_limits import suggest_upgrade
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import resolve_output_asset_ids
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.value_obligations import GRACE_PERIOD_PARAMETER
from comity.protocol.pooling.records import is_site_response_asset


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
    """Refuse a step before the vote if the record of a filter list in its obligations may be stale.

    Args:
        obligations: The obligations that the step's permit would have. They are iterated only if a list may be stale.

    Raises:
        `RequestRefusedError`: `input_without_lineage`.
    """
    names = _find_filter_lists_by_output(core, request)
    candidates = {resolve_asset_id(core, name) for name in _iter_list_names(names)}
    if not candidates:
        return
    realm = predict_environment(core, request.credential, request.ticket)
    if find_stale_record_error(core, candidates, realm) is None:
        return
    if error := find_stale_record_error(core, get_filter_list_ids(core, obligations) - names.keys(), realm):
        raise error
