"""Explains a step: the meet of what each of its coalitions would decide."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from comity.node.client.forms import ExplainAnswer, PermittedOutput, StepForm, StepOutcome, TermForm
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.facts.answers import PERMITTED
from comity.node.facts.assets import asset_id
from comity.node.intents.deciding.decisions import shares
from comity.node.intents.deciding.explanations import as_read, explain_share
from comity.node.intents.deciding.meet import distinct, met_outputs
from comity.node.intents.drafting.authorities import Defaults, defaults_in
from comity.node.intents.drafting.lists import with_lists
from comity.node.intents.drafting.unconfirmed_lists import require_lists_of_step

_WAITING: Final = frozenset({"input_without_lineage", "crossing_not_agreed"})


def observed_shares(core: Core, form: StepForm, defaults: Defaults) -> Mapping[Core, StepForm]:
    """The step under observation as each coalition would judge it. If none would, the first one notes that."""
    return shares(list(core.coalitions), form, defaults) or {core: form}


def explain_step(
    core: Core,
    form: StepForm,
    defaults: Defaults,
    reachable: frozenset[str],
    tier: int | None = None,
    *,
    supposes_inputs: bool = False,
) -> ExplainAnswer:
    """Explain a step. The arguments are those of `explain_share`. `core` may be a copy under a draft of policies.

    Raises:
        Refused: the step cannot become an intent.
    """
    form = with_lists(core, form)
    said = _explained(core, form, defaults, reachable, tier, supposes_inputs=supposes_inputs)
    # A trial of a draft says what its rules would decide.
    if said.outcome in PERMITTED and core in core.coalitions:
        try:
            require_lists_of_step(core, form, (term for each in said.outputs for term in each.obligations))
        except Refused as exc:
            return _waiting(exc)
    return said


def _explained(
    core: Core,
    form: StepForm,
    defaults: Defaults,
    reachable: frozenset[str],
    tier: int | None,
    *,
    supposes_inputs: bool,
) -> ExplainAnswer:
    cores = [core if each.coalition == core.coalition else each for each in core.coalitions]
    for each in cores:
        form = as_read(each, form)
    try:
        forms = shares(cores, form, defaults)
    except Refused as exc:
        if exc.code not in _WAITING:
            raise
        return _waiting(exc)
    said = [
        explain_share(
            each, share, defaults_in(each, defaults), reachable, tier, supposes_inputs=supposes_inputs
        )
        for each, share in forms.items()
    ]
    if len(said) <= 1:
        return said[0] if said else ExplainAnswer(outcome="ungoverned")
    asked = [
        frozenset((asset_id(core, o.asset), o.partition) for o in share.outputs) for share in forms.values()
    ]
    outputs = list(met_outputs(asked, [each.outputs for each in said]).values())
    # Each coalition that defers needs one of its lifts.
    lifts = [each.lifts[0] for each in said if each.lifts]
    can_lift = bool(lifts) and all(each.lifts or each.outcome in PERMITTED for each in said)
    lifted = met_outputs(asked, [each.lifted[0] if each.lifted else each.outputs for each in said])
    return replace(
        said[0],
        outcome=_outcome(
            said, outputs, is_whole=len(outputs) == len(frozenset[tuple[str, str]]().union(*asked))
        ),
        outputs=outputs,
        causes=distinct(cause for each in said for cause in each.causes),
        needs=distinct(need for each in said for need in each.needs),
        lifts=[distinct(need for lift in lifts for need in lift)] if can_lift else [],
        lifted=[list(lifted.values())] if can_lift else [],
        weights=list(
            {weighed.asset: weighed for each in reversed(said) for weighed in each.weights}.values()
        ),
        inputs_supposed=sorted({name for each in said for name in each.inputs_supposed}),
        warnings=distinct(warning for each in said for warning in each.warnings),
    )


def _waiting(refusal: Refused) -> ExplainAnswer:
    cause = TermForm(refusal.code, message=refusal.message)
    return ExplainAnswer("defer", causes=[cause], needs=[TermForm("input", message=refusal.hint)])


def _outcome(
    said: Sequence[ExplainAnswer], outputs: Sequence[PermittedOutput], *, is_whole: bool
) -> StepOutcome:
    outcomes = {each.outcome for each in said}
    if "held" in outcomes and "refuse" not in outcomes:
        return "held"
    if outputs:
        return (
            "execute"
            if is_whole and outcomes == {"execute"} and all(o.mode == "execute" for o in outputs)
            else "restrict"
        )
    return "defer" if "defer" in outcomes and "refuse" not in outcomes else "refuse"
