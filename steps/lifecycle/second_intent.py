"""Requests a second decision for a step whose output turns out to contain copies of classified columns.

The second decision is needed because a record can contain only the classes that are in its permit. A dbt step
needs one too if it reads earlier versions of its inputs, because a record can cite only the versions in its intent.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Final

from comity.node.client import InputSpec, NodeError, PermittedOutput, StepRequest, StepResponse
from comity.node.client.column_schemas import ColumnCopy
from comity.protocol.decision_inputs.value_obligations import (
    CLASS_KEYS,
    VALUE_OBLIGATIONS,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import AssetPartitionKey, escape_asset_name
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.column_copies import build_column_copy_causes
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.lifecycle.starts import get_output_slot
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.samples_and_previews import get_output_folder

_ADVICE: Final = (
    "Once that requirement is met, run the step again. It will resume this request unless it has already"
    " stored another output. To avoid the second decision, declare the sources of these columns."
)


def build_second_intent_request(
    request: StepRequest,
    response: StepResponse,
    unrecorded: Collection[AssetPartitionKey],
    recorded: Collection[AssetPartitionKey],
    copies: list[ColumnCopy],
) -> StepRequest:
    """Build the request for a second vote on a step whose output turned out to copy protected input columns.

    The request lists the copied columns. It covers only the outputs that don't have a materialization record yet. If
    one of those outputs reads another output that already has a record, that other output is listed as an input.

    The `unrecorded` and `recorded` arguments list the two kinds of output, by full asset ID and partition.
    """
    slots = {*unrecorded, *(slot.strip_member() for slot in unrecorded)}
    outputs = [
        output for output in request.outputs if (escape_asset_name(output.asset), output.partition) in slots
    ]
    parents = {escape_asset_name(name) for output in outputs for name in output.reads or ()}
    recorded_slots = (slot.strip_member() for slot in sorted(recorded))
    inputs = [InputSpec(name, partition) for name, partition in recorded_slots if name in parents]
    if inputs:
        # An output without `reads` implicitly reads all inputs, and must not pick up the added inputs too.
        first_inputs = sorted({input_spec.asset for input_spec in request.inputs})
        outputs = [
            replace(output, reads=first_inputs) if output.reads is None else output for output in outputs
        ]
    request = replace(request, outputs=outputs, inputs=[*request.inputs, *inputs], goes_on=[])
    return replace(request, follows=response.intent, column_copies=copies)


def request_second_decision(
    client: RetryingClient,
    request: StepRequest,
    wait_max_s: float,
    step: str,
    advice: str,
    notify: Callable[[str], None],
) -> StepResponse:
    """Submit a running step's next intent, and wait until the decision lets the step continue.

    Args:
        step: How messages refer to the step.
        advice: How to continue if the wait times out.
        notify: Shows what the step is waiting for.

    Raises:
        `StepError`: if the step is refused or still deferred, or the request fails.
    """
    requested_at = client.clock()

    def show_wait(response: StepResponse, needs: str, remaining_s: float) -> None:
        intent = response.intent[: permit_requests.INTENT_ID_CHARS]
        notify(f"Step {step} is waiting up to {remaining_s:.0f} s for {needs} (intent {intent}).")

    try:
        response = permit_requests.request_decision(client, request, wait_max_s, show_wait)
    except NodeError as exc:
        raise permit_requests.build_submission_error(step, exc) from exc
    if response.outcome not in permit_requests.RUNNABLE_OUTCOMES:
        waited_s = client.clock() - requested_at
        error = permit_requests.build_not_permitted_error(step, response, waited_s, advice)
        error.causes += build_column_copy_causes(request.column_copies)
        raise error
    return response


def request_second_permit(
    client: RetryingClient,
    request: StepRequest,
    first_response: StepResponse,
    unrecorded: Mapping[AssetPartitionKey, PermittedOutput],
    wait_max_s: float,
    *,
    is_enforced: bool = False,
) -> StepResponse:
    """Get a second permit for a step whose output turned out to copy protected input columns.

    The second permit covers the outputs that don't have a materialization record yet. Work on them started under the
    first permit, so the second permit must have the same outputs, output directory, and execution mode. It must also
    allow no additional column and drop no obligation. If the first permit `is_enforced` already, the second one can't
    be stricter either.

    Raises:
        `StepError`: if no such permit is granted. The error lists the copied columns.
    """
    causes = build_column_copy_causes(request.column_copies)
    finding = permit_requests.format_reasons(causes) if causes else "dbt read earlier versions of its inputs"
    step = f"{request.step} (in which {finding})"
    fix = "Declare the sources of these columns" if causes else "Select those inputs in the same run"
    advice = _ADVICE if causes else f"{fix}."
    response = request_second_decision(client, request, wait_max_s, step, advice, client.warn)
    permitted = {get_output_slot(output): output for output in response.outputs}
    exclusions = [cause for output in response.left_out for cause in output.causes]
    if exclusions:
        text = f"Step {step} was refused: {permit_requests.format_reasons(exclusions)}."
        raise WriteRefused(text, [*exclusions, *causes], response)
    has_same_outputs = permitted.keys() == unrecorded.keys()
    is_same_work = (
        has_same_outputs
        and get_output_folder(response) == get_output_folder(first_response)
        and response.way == first_response.way
    )
    if not is_same_work or any(
        is_less_restrictive(permitted[slot], before)
        or (is_enforced and is_less_restrictive(before, permitted[slot]))
        for slot, before in unrecorded.items()
    ):
        text = (
            f"Step {step} received a second permit that is incompatible with its first one."
            f" {fix}, and run the step again."
        )
        raise WriteRefused(text, causes, response)
    return response


def is_less_restrictive(output: PermittedOutput, before: PermittedOutput) -> bool:
    """Check whether a new permit may allow something that an earlier permit (`before`) didn't.

    That is the case if it allows a column that was withheld, or if it drops or changes an obligation. Even tightening
    an obligation counts as a change. However, a mask or a row filter may be extended to additional columns.
    """
    from comity.steps.engines.lost_classes import split_column_keys

    # A permit without an allowlist may allow any column, which the empty name represents here.
    adds_column = before.columns and not set(before.columns).issuperset(output.columns or [""])
    if adds_column:
        return True
    still_withholds = split_column_keys(before.withheld_keys) <= split_column_keys(output.withheld_keys)
    if not still_withholds:
        return True
    exempts_withheld_column = before.filter_allowed_columns(output.exempt) != output.exempt
    if exempts_withheld_column:
        return True
    keeps_obligations = _split_obligations(before) <= _split_obligations(output)
    return not keeps_obligations


def _split_obligations(output: PermittedOutput) -> set[tuple[object, ...]]:
    """Return the obligations of an output's permit as a set of tuples, so that two permits can be compared.

    A mask or a row filter is split into one tuple for each column that it applies to. A column is identified by its
    name or by a hash of its name.
    """
    from comity.steps.engines.lost_classes import split_column_keys

    obligations = set[tuple[object, ...]]()
    for obligation in output.obligations:
        target_parameters = ("columns", CLASS_KEYS) if obligation.code in VALUE_OBLIGATIONS else ()
        settings = sorted(pair for pair in obligation.parameters.items() if pair[0] not in target_parameters)
        targets = resolve_obligation_columns(obligation.parameters) or split_column_keys(
            str(obligation.parameters.get(CLASS_KEYS, "")).partition(" ")[0]
        )
        obligations.update((obligation.code, target, *settings) for target in targets or [""])
    return obligations
