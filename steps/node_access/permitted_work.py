"""Work under a permit, with or without an orchestrator.

`decided` waits for the decision, `begin_work` records the start of each output, and `BegunOutput` what became of it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final, TypeVar

import msgspec

from comity.node.client import (
    STARTED_TOGETHER_MAX,
    ActuationAnswer,
    ActuationForm,
    DiscardForm,
    FormInvalidError,
    NodeClient,
    NodeError,
    NotFoundError,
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
from comity.node.client.lineage_forms import FailureForm
from comity.node.client.subject_client import permit_values, send_index
from comity.node.client.value_forms import PermitValues, key_id
from comity.protocol.errors import ComityError
from comity.protocol.extracts import ORCHESTRATOR
from comity.protocol.values import COARSER, LISTS, OWN, PSEUDONYM
from comity.steps.node_access.patient_client import PatientClient
from comity.steps.storage.port import Measured, Storage
from comity.steps.storage.unpromoted import kept_in
from comity.steps.tables.formats import UnwritableError

WAIT_SLICE_S: Final = 20.0
"""Longest wait of one request to the node. It is short so that an interrupted run ends soon."""
FIRST_WAIT_S: Final = 5.0
"""Longest wait for the first answer. Members that are online have voted by then."""
PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 5.0
"""Pauses between two requests about an undecided intent, if the node answers at once instead of waiting."""
_FORMS_BYTES: Final = 1_048_576
"""Size of the versions in one request after which no further one joins. The node takes four times as much."""
_UNDECIDED: Final = ("defer", "held")
_FIXED: Final = "tier"
"""A need that does not go away while a step waits: its code has to pass a preview first."""
_LAPSES: Final = ("permit_expired", "voted_twice")
"""Causes for which a permit no longer counts, while a new one may."""
_CHANGED: Final = "not_permitted"
"""The decision has changed since the step asked, for example because a credential was revoked."""

DENIED: Final = (NotPermittedError, FormInvalidError, NotFoundError)
"""Errors by which the node denies a request. After any other error it may have acted on it."""

S = TypeVar("S")


class NotBegunError(ComityError):
    """The work may not begin, or the node gave no answer.

    Attributes:
        error: the error of the node.
        answer: the newest decision.
        differs: the permit lapsed, and the new decision differs from the one before.
    """

    def __init__(self, message: str, error: NodeError, answer: StepAnswer, *, differs: bool = False) -> None:
        super().__init__(message)
        self.error, self.answer, self.differs = error, answer, differs


def decided(
    client: PatientClient, form: StepForm, wait_max_s: float, tell: Callable[[StepAnswer, str, float], None]
) -> StepAnswer:
    """Submit an intent, and wait at most `wait_max_s` until it is decided, or until waiting cannot help.

    `tell` is called with the answer, what it waits for, and the seconds left: at first, and when the needs change.

    Raises:
        NodeError: the node gives no answer.
    """
    deadline = client.clock() + wait_max_s
    # The first wait is short, so that people soon read what the work waits for.
    answer = client.submit_step(replace(form, wait_s=min(form.wait_s, FIRST_WAIT_S)))
    pause_s, told = PAUSE_S_MIN, ""
    while _may_change(answer) and (left_s := deadline - client.clock()) > 0:
        if (needs := waits_for(answer)) != told:
            tell(answer, needs, left_s)
            told = needs
        asked_at, wait_s = client.clock(), min(left_s, WAIT_SLICE_S)
        answer = client.step(answer.intent, wait_s)
        if answer.outcome in _UNDECIDED and client.clock() - asked_at < min(wait_s, PAUSE_S_MIN):
            client.pause(min(pause_s, max(0.0, deadline - client.clock())))
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
    return answer


def _may_change(answer: StepAnswer) -> bool:
    """Whether an answer may change while the step waits. In a coalition of one no evidence becomes fresh."""
    fixed = (_FIXED, "fresh") if len(answer.votes) == 1 else (_FIXED,)
    return answer.outcome == "held" or (
        answer.outcome == "defer" and all(need.code not in fixed for need in answer.needs)
    )


def waits_for(answer: StepAnswer) -> str:
    """The needs of an undecided step, in words."""
    if answer.outcome == "held":
        silent = sorted(member for member, vote in answer.votes.items() if vote == "silent")
        return "votes: no quorum in reach" + (f"; silent: {', '.join(silent)}" if silent else "")
    return listed(answer.waits_for)


def listed(terms: Sequence[TermForm]) -> str:
    """Terms in one sentence."""
    return "; ".join(term.in_words() for term in terms) or "no reason given"


def begin_work(
    client: PatientClient,
    form: StepForm,
    answer: StepAnswer,
    outputs: Sequence[PermittedOutput],
    *,
    reads: bool,
    goes_on: bool = False,
) -> tuple[StepAnswer, dict[tuple[str, str], BegunOutput]]:
    """Have the node record the start of outputs. Returns the newest answer, and the outputs by asset and partition.

    If the permit has lapsed, the step is asked for again, and the same must be permitted. Under the same intent outputs
    that have begun stay begun: with many partitions, the permit of the first may lapse before the last begins.

    Args:
        reads: verified inputs were read for `answer`.
        goes_on: as in `StartForm`.

    Raises:
        NotBegunError: the work may not begin, or the node gives no answer.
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
        try:
            if values_for != answer.intent:
                values, values_for = _values_of(client, form, answer, outputs), answer.intent
            said = client.start(start)
        except NodeError as exc:
            if lapsed or not isinstance(exc, NotPermittedError) or exc.code not in _LAPSES:
                if exc.code == _CHANGED:
                    with contextlib.suppress(NodeError):
                        answer = client.step(answer.intent, 0.0)
                raise NotBegunError(f"the work on {first.asset} may not start", exc, answer) from exc
            before, answer, lapsed = answer, _asked_again(client, form, answer), True
            if not _is_same(before, answer, outputs, reads=reads):
                text = f"the permit of step {form.step} lapsed and what is decided now differs; run the step again"
                raise NotBegunError(text, exc, answer, differs=True) from exc
            if answer.intent != before.intent:
                at = 0
            continue
        for each, started in zip(some, (said, *said.also), strict=False):
            begun[each.asset, each.partition] = BegunOutput(
                client, answer, replace(each, values=values), started
            )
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
    is_needed = form.orchestrator == ORCHESTRATOR or any(
        term.code in (PSEUDONYM, COARSER, *LISTS) for each in outputs for term in each.obligations
    )
    if not is_needed and len(form.inputs) <= 1:
        return None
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
        raise NotBegunError(f"step {form.step} cannot be asked for again", exc, before) from exc


def _is_same(old: StepAnswer, new: StepAnswer, outputs: Sequence[PermittedOutput], *, reads: bool) -> bool:
    """Whether a new decision permits the same."""
    if reads and new.intent != old.intent:
        # It may name newer versions than were read, and the record would say that the outputs come from those.
        return False
    outcome = new.outputs if new.outcome in ("execute", "restrict") else []
    permitted = {(each.asset, each.partition): each for each in outcome}
    return kept_in(new) == kept_in(old) and all(
        permitted.get((each.asset, each.partition)) == each for each in outputs
    )


def say_failed(client: NodeClient, answer: StepAnswer, run: str, codes: Sequence[str] = ()) -> None:
    """Tell the node that the work of a run has failed, for OpenLineage. Nobody waits for a node that is away."""
    if answer.permit:
        # An earlier release of the node does not know this request.
        with contextlib.suppress(NodeError):
            PatientClient(client, 0.0).failed(FailureForm(answer.intent, run, list(codes)))


def fitting_together(forms: Iterable[ActuationForm]) -> list[ActuationForm]:
    """The first forms that fit into one request. The others are not even made, if `forms` makes them on demand."""
    some: list[ActuationForm] = []
    size = 0
    for form in islice(forms, 1 + STARTED_TOGETHER_MAX):
        some.append(form)
        size += len(msgspec.json.encode(form))
        if size > _FORMS_BYTES:
            break
    return some


@dataclass(frozen=True, slots=True)
class BegunOutput:
    """An output whose work has begun, under the decision of `answer`. The node records what became of it."""

    client: NodeClient
    answer: StepAnswer
    permitted: PermittedOutput
    start: StartAnswer
    keys: Sequence[str] | None = None
    """The `pseudonym_keys` of its record, if they are not the keys of its obligations."""

    def record(
        self,
        storage: Storage[Any, S],
        staged: S,
        found: Measured | UnwritableError,
        duration_ms: int,
        withheld: Sequence[WithheldForm] = (),
        also: Sequence[ActuationForm] = (),
    ) -> ActuationAnswer:
        """Have the node record a staged version that was read back, so that it can be promoted.

        If it cannot be promoted, it is discarded, and a record says why. A dry run gets a record and no sidecar: the
        caller takes away what is staged.

        Args:
            also: further versions that the node records with this one, as in `ActuationForm`.

        Raises:
            UnwritableError: the version is discarded. This is `found`.
            NodeError: it is not recorded, and is discarded if the node denied it. With another error the node may have
                recorded it.
        """
        if isinstance(found, UnwritableError):
            measured = storage.describe(staged)
            storage.discard(staged)
            with contextlib.suppress(*DENIED):
                self.discard(measured, found.cause)
            raise found
        if self.answer.way == "dry_run":
            try:
                return ActuationAnswer(self.discard(found, TermForm("dry_run"), passed=True), "")
            except NodeError:
                storage.discard(staged)
                raise
        form = self.actuation(found, duration_ms, withheld)
        try:
            return self.client.actuate(replace(form, also=list(also)))
        except DENIED as exc:
            storage.discard(staged)
            with contextlib.suppress(NodeError):
                self.discard(found, TermForm(exc.code, message=exc.message))
            raise

    def indexed(self, found: Measured) -> Measured:
        """Have the node keep the index of a version's subjects, if it has any. The record then names its digest.

        Raises:
            NodeError: the node does not keep it.
        """
        if found.subjects is None or self.answer.way == "dry_run":
            return found
        index = send_index(self.client, self.start.start, self.permitted.partition, found.subjects)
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
            pseudonym_keys=self._pseudonym_keys() if self.keys is None else list(self.keys),
        )

    def _pseudonym_keys(self) -> list[str]:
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


def record_kept(
    begun: Sequence[BegunOutput],
    found: Sequence[Measured],
    duration_ms: int = 0,
    withheld: Sequence[WithheldForm] = (),
) -> list[str]:
    """Have the node record versions of one asset that are in their place already. Returns their actuations.

    Raises:
        NodeError: a version is not recorded. Those before it may be.
    """
    found = [output.indexed(each) for output, each in zip(begun, found, strict=True)]
    made: list[str] = []
    while len(made) < len(begun):
        left = range(len(made), len(begun))
        forms = (begun[i].actuation(found[i], duration_ms, () if i else withheld) for i in left)
        first, *also = fitting_together(forms)
        answer = begun[0].client.actuate(replace(first, also=also))
        made += [each.actuation for each in (answer, *answer.also)]
    return made
