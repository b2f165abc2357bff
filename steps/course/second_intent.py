"""Asks again for a step that has found copies of classed columns. A record has only the classes of its permit."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from comity.node.client import InputForm, NodeError, PermittedOutput, StepAnswer, StepForm
from comity.node.client.column_forms import ColumnCopy
from comity.protocol.spelling import asset_spelled
from comity.protocol.value_obligations import CLASS_KEYS, VALUE_OBLIGATIONS, columns_of
from comity.steps.course import asking
from comity.steps.course.comparing import copy_causes
from comity.steps.course.errors import WriteRefused
from comity.steps.node_access.patient_client import PatientClient
from comity.steps.storage.unpromoted import kept_in

_ADVICE: Final = (
    "When that has arrived, run the step again: it continues this request, unless it has stored another output. If you"
    " declare the sources of these columns, the step needs only one decision."
)


def second_form(
    form: StepForm,
    answer: StepAnswer,
    left: Collection[tuple[str, str]],
    done: Collection[tuple[str, str]],
    copies: list[ColumnCopy],
) -> StepForm:
    """The request for the outputs that are `left`. They read those of their parents that are `done` as inputs."""
    slots = {(name, partition) for asset, partition in left for name in (asset, asset.partition("/")[2])}
    outputs = [output for output in form.outputs if (asset_spelled(output.asset), output.partition) in slots]
    parents = {asset_spelled(name) for output in outputs for name in output.reads or ()}
    own = ((asset.partition("/")[2], partition) for asset, partition in sorted(done))
    inputs = [InputForm(name, partition) for name, partition in own if name in parents]
    if inputs:
        read = sorted({entry.asset for entry in form.inputs})
        outputs = [replace(output, reads=read) if output.reads is None else output for output in outputs]
    form = replace(form, outputs=outputs, inputs=[*form.inputs, *inputs], goes_on=[])
    return replace(form, follows=answer.intent, column_copies=copies)


def asked_again(
    client: PatientClient,
    form: StepForm,
    first: StepAnswer,
    left: Mapping[tuple[str, str], PermittedOutput],
    wait_max_s: float,
) -> StepAnswer:
    """The permit of a second intent. It allows nothing that the first permit has not allowed of the outputs `left`.

    Raises:
        StepError: there is no such permit. The error names the copies.
    """
    causes, began = copy_causes(form.column_copies), client.clock()
    step = f"{form.step}, in which {asking.listed(causes)},"

    def tell(answer: StepAnswer, needs: str, left_s: float) -> None:
        client.warn(
            f"step {step} waits {left_s:.0f} s at most for {needs} (intent {answer.intent[: asking.INTENT_SHOWN]})"
        )

    try:
        answer = asking.decided(client, form, wait_max_s, tell)
    except NodeError as exc:
        raise asking.not_asked(step, exc) from exc
    if answer.outcome not in asking.GOES_AHEAD:
        error = asking.not_permitted(step, answer, client.clock() - began, _ADVICE)
        error.causes += causes
        raise error
    permitted = {(output.asset, output.partition): output for output in answer.outputs}
    if against := [cause for output in answer.left_out for cause in output.causes]:
        raise WriteRefused(f"step {step} is refused: {asking.listed(against)}", [*against, *causes], answer)
    is_same_work = permitted.keys() == left.keys() and (kept_in(answer), answer.way) == (
        kept_in(first),
        first.way,
    )
    if not is_same_work or any(_is_wider(permitted[slot], before) for slot, before in left.items()):
        text = f"step {step} has got a permit of another kind. Declare the sources of these columns, and run it again"
        raise WriteRefused(text, causes, answer)
    return answer


def _is_wider(output: PermittedOutput, before: PermittedOutput) -> bool:
    """Whether a permit allows a column, or lacks an obligation, unlike an earlier permit. Policies can change."""
    from comity.steps.engines.classes import keys_in

    if before.columns and not set(before.columns).issuperset(output.columns or [""]):
        return True
    if not keys_in(before.withheld_keys) <= keys_in(output.withheld_keys):
        return True
    if before.allowed(output.exempt) != output.exempt:
        return True
    return not _demands(before) <= _demands(output)


def _demands(output: PermittedOutput) -> set[tuple[object, ...]]:
    """Each obligation with its parameters. An obligation about values counts once for each column or key."""
    from comity.steps.engines.classes import keys_in

    demands = set[tuple[object, ...]]()
    for term in output.obligations:
        split = ("columns", CLASS_KEYS) if term.code in VALUE_OBLIGATIONS else ()
        manner = sorted(pair for pair in term.parameters.items() if pair[0] not in split)
        parts = columns_of(term.parameters) or keys_in(
            str(term.parameters.get(CLASS_KEYS, "")).partition(" ")[0]
        )
        demands.update((term.code, part, *manner) for part in parts or [""])
    return demands
