"""Records the start of outputs, and renews a permit that has lapsed before. `BegunOutput` is an output under way."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from comity.node.client import (
    STARTED_TOGETHER_MAX,
    ActuationForm,
    DiscardForm,
    NodeClient,
    NodeError,
    NotPermittedError,
    PermittedOutput,
    StartAnswer,
    StartForm,
    StepAnswer,
    StepForm,
    TermForm,
    WithheldForm,
)
from comity.node.client.earlier_values import KEYS_DIFFER
from comity.node.client.key_forms import Keys
from comity.node.client.value_forms import PermitValues, key_id
from comity.protocol.extracts import ORCHESTRATOR, source_of
from comity.protocol.value_obligations import COARSER, LISTS, OWN, PSEUDONYM
from comity.steps.course.asking import PERMITTED, WAIT_SLICE_S
from comity.steps.course.errors import DENIED, StepRefused, unanswered
from comity.steps.course.keys import Keyring
from comity.steps.node_access.patient_client import PatientClient
from comity.steps.storage.port import Measured
from comity.steps.storage.unpromoted import kept_in

_LAPSES: Final = ("permit_expired", "voted_twice")
"""Causes for which a permit no longer counts, while a new one may."""
_CHANGED: Final = "not_permitted"
"""The decision has changed since the step asked, for example because a credential was revoked."""


def begin_work(
    client: PatientClient,
    form: StepForm,
    answer: StepAnswer,
    outputs: Sequence[PermittedOutput],
    *,
    reads: bool,
    goes_on: bool = False,
    copied_from: Collection[str] = (),
    sealing: tuple[Collection[str], Keyring] | None = None,
) -> tuple[StepAnswer, dict[tuple[str, str], BegunOutput]]:
    """Have the node record the start of outputs. Returns the newest answer, and the outputs by asset and partition.

    If the permit has lapsed, the step is asked for again, and the same must be permitted. Under the same intent outputs
    that have begun stay begun: with many partitions, the permit of the first may lapse before the last begins.

    Args:
        reads: verified inputs were read for `answer`.
        goes_on: as in `StartForm`.
        copied_from: the assets whose `StartForm` has `copies`.
        sealing: the assets whose stores can seal, and the keyring that unwraps their keys.

    Raises:
        StepError: the work may not begin, or the node gives no answer.
    """
    begun: dict[tuple[str, str], BegunOutput] = {}
    values: PermitValues | None = None
    values_for = ""
    # Outputs of one asset can begin together.
    places = {asset: i for i, asset in enumerate(dict.fromkeys(each.asset for each in outputs))}
    ordered = sorted(outputs, key=lambda each: places[each.asset])
    at, lapsed = 0, False
    while at < len(ordered):
        first = ordered[at]
        some = [each for each in ordered[at : at + STARTED_TOGETHER_MAX + 1] if each.asset == first.asset]
        also = [each.partition for each in some[1:]]
        start = StartForm(answer.intent, first.asset, first.partition, form.run, form.resumes, goes_on, also)
        is_sealed = first.asset in answer.sealed
        keyring = sealing[1] if is_sealed and sealing and first.asset in sealing[0] else None
        recipient = keyring.recipient() if keyring else None
        start = replace(start, copies=first.asset in copied_from, recipient=recipient)
        try:
            if values_for != answer.intent:
                values, values_for = _values_of(client, form, answer, outputs), answer.intent
            said = client.start(start)
        except NodeError as exc:
            if lapsed or not isinstance(exc, NotPermittedError) or exc.code not in _LAPSES:
                if exc.code == _CHANGED:
                    with contextlib.suppress(NodeError):
                        answer = client.step(answer.intent, 0.0)
                raise unanswered(
                    StepRefused, f"the work on {first.asset} may not start", exc, answer
                ) from exc
            before, answer, lapsed = answer, _asked_again(client, form, answer), True
            if not _is_same(before, answer, outputs, reads=reads):
                text = f"the permit of step {form.step} lapsed and what is decided now differs; run the step again"
                raise StepRefused(text, [TermForm(exc.code)], answer, node_error=exc) from exc
            if answer.intent != before.intent:
                at = 0
            continue
        for each, started in zip(some, (said, *said.also), strict=False):
            sealed = keyring.unwrap(started.key) if keyring and started.key else {}
            output = replace(each, values=values)
            begun[each.asset, each.partition] = BegunOutput(client, answer, output, started, sealed=sealed)
            at += 1
        lapsed = False
    if values is not None:
        answer = replace(answer, outputs=[replace(each, values=values) for each in answer.outputs])
    return answer, begun


def _values_of(
    client: PatientClient, form: StepForm, answer: StepAnswer, outputs: Sequence[PermittedOutput]
) -> PermitValues | None:
    """The keys and lists that some outputs need; None if they need none. The node also compares the keys of the inputs.

    Raises:
        NodeError: the node lacks one, the inputs have pseudonyms that should join and do not, or it gives no answer.
    """
    has_extract = form.orchestrator == ORCHESTRATOR or any(source_of(output.asset) for output in outputs)
    is_needed = has_extract or any(
        term.code in (PSEUDONYM, COARSER, *LISTS) for each in outputs for term in each.obligations
    )
    if not is_needed and len(form.inputs) <= 1:
        return None
    from comity.node.client.subject_client import permit_values

    try:
        values = permit_values(client, answer.intent)
    except DENIED as exc:
        # The keys and lists may be those of other outputs. An earlier release answers only if there are some.
        if is_needed or exc.code == KEYS_DIFFER:
            raise
        return None
    for each in values.warnings:
        client.warn(each)
    return values if is_needed else None


def _asked_again(client: PatientClient, form: StepForm, before: StepAnswer) -> StepAnswer:
    try:
        return client.submit_step(form)
    except NodeError as exc:
        raise unanswered(StepRefused, f"step {form.step} cannot be asked for again", exc, before) from exc


def renewed(client: PatientClient, form: StepForm, before: StepAnswer) -> StepAnswer:
    """The new decision on an intent whose permit has lapsed before its keys were given. The node is asking for it.

    Raises:
        StepError: it does not permit the same, or the node gives no answer.
    """
    try:
        answer = client.step(before.intent, WAIT_SLICE_S)
    except NodeError as exc:
        raise unanswered(StepRefused, f"step {form.step} cannot be asked for again", exc, before) from exc
    if not _is_same(before, answer, before.outputs, reads=True):
        text = f"the permit of step {form.step} lapsed and what is decided now differs; run the step again"
        raise StepRefused(text, [TermForm("permit_expired")], answer)
    values = next((each.values for each in before.outputs), None)
    return replace(answer, outputs=[replace(each, values=values) for each in answer.outputs])


def _is_same(old: StepAnswer, new: StepAnswer, outputs: Sequence[PermittedOutput], *, reads: bool) -> bool:
    """Whether a new decision permits the same."""
    if reads and new.intent != old.intent:
        # It may name newer versions than were read, and the record would say that the outputs come from those.
        return False
    outcome = new.outputs if new.outcome in PERMITTED else []
    permitted = {(each.asset, each.partition): each for each in outcome}
    return kept_in(new) == kept_in(old) and all(
        permitted.get((each.asset, each.partition)) == each for each in outputs
    )


@dataclass(frozen=True, slots=True)
class BegunOutput:
    """An output whose work has begun, under the decision of `answer`. The node records what became of it."""

    client: NodeClient
    answer: StepAnswer
    permitted: PermittedOutput
    start: StartAnswer
    keys: Sequence[str] | None = None
    """The `pseudonym_keys` of its record, if they are not the keys of its obligations."""
    sealed: Keys = field(default_factory=Keys, repr=False)
    """The heading and the key under which it is written; empty if it is not sealed."""

    def indexed(self, found: Measured) -> Measured:
        """Have the node keep the index of a version's subjects, if it has any. The record then names its digest.

        Raises:
            NodeError: the node does not keep it.
        """
        if found.subjects is None or self.answer.way == "dry_run":
            return found
        from comity.node.client.subject_client import send_index

        index = send_index(
            self.client, self.start.start, self.permitted.partition, found.subjects, salted=found.salted
        )
        return replace(found, subjects=None, index=index)

    def actuation(
        self, found: Measured, duration_ms: int, withheld: Sequence[WithheldForm] = ()
    ) -> ActuationForm:
        """The request to record a version that can be promoted."""
        fields = self._fields(found)
        return ActuationForm(
            **fields,
            duration_ms=duration_ms,
            withheld=list(withheld),
            bound_by=found.bound_by,
            dataset=found.dataset,
            subjects=found.index,
            seal=found.seal,
            salted=found.salted,
            older_columns=list(found.older_columns),
            pseudonym_keys=self.pseudonym_keys() if self.keys is None else list(self.keys),
        )

    def pseudonym_keys(self) -> list[str]:
        """The ids of the keys that its obligations use."""
        keys = self.permitted.values.keys if self.permitted.values is not None else {}
        used = {
            term.parameters.get("key", OWN) for term in self.permitted.obligations if term.code == PSEUDONYM
        }
        return sorted(key_id(key).hex() for name, key in keys.items() if name in used)

    def discard(self, measured: Measured, cause: TermForm, *, passed: bool = False) -> str:
        """Have the node record that a version is discarded, and why. Returns the id of the record.

        Raises:
            NodeError: it is not recorded.
        """
        form = DiscardForm(**self._fields(measured), causes=[cause], passed=passed)
        return self.client.discard(form).actuation

    def _fields(self, measured: Measured) -> dict[str, Any]:
        """The fields that both forms have."""
        return {
            "intent": self.answer.intent,
            "start": self.start.start,
            "asset": self.permitted.asset,
            "partition": self.permitted.partition,
            "digest": measured.digest,
            "size": measured.size,
            "media_type": measured.media_type,
            "rows": measured.rows,
            "columns": list(measured.columns),
        }
