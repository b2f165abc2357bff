"""Defines the observation in which a node passes on a step's report that it stopped after the vote.

The observation is about the permit, so voters never read it. It doesn't prove that nothing was stored.

Spec: docs/spec/execution.md section 3.2.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple, TypeAlias

from comity.protocol.bodies.execution import Observation, Permit
from comity.protocol.bodies.outcome import Parameter, convert_indices_to_ranges
from comity.protocol.bodies.workloads import VerifiedRecordLike
from comity.protocol.limits import NAME_BYTES_MAX, PARTITION_GROUPS_MAX
from comity.protocol.serialization.identifiers import Code, matches_type

STOP_CLAIM: Final = "step_stopped"
MODEL_SKIPPED: Final = "model_skipped"
"""The only cause code of a permitted model that dbt didn't try to build."""

StopStatus: TypeAlias = Literal["blocked", "failed", "discarded"]
"""`blocked` if Comity stopped the step, `failed` if its own code or a store failed, and `discarded` if a second
decision replaced the permit or dbt skipped the model."""

_RANGE: Final = re.compile(r"([0-9]{1,4})(?:-([0-9]{1,4}))?")


class Stop(NamedTuple):
    """A step's report that it won't finish some outputs, which are identified by their indexes in `Intent.classes`."""

    status: StopStatus
    causes: tuple[str, ...]
    outputs: frozenset[int]

    def to_parameters(self) -> Iterator[dict[str, Parameter]]:
        """Yield the parameters of one observation, or of several if the outputs don't fit in one."""
        causes = next(iter(_wrap_words(self.causes)), "")
        ranges = convert_indices_to_ranges(self.outputs)
        for outputs in _wrap_words(
            f"{first}-{last}" if first < last else str(first) for first, last in ranges
        ):
            yield {"status": self.status, "outputs": outputs, **({"causes": causes} if causes else {})}


def _wrap_words(words: Iterable[str]) -> list[str]:
    return textwrap.wrap(" ".join(words), NAME_BYTES_MAX, break_on_hyphens=False)


def read_stop(permit: VerifiedRecordLike, record: VerifiedRecordLike) -> Stop | None:
    """Return the stop that `record` reports about a permit.

    The result is `None` for any other record, a malformed report, or one that the permit's node didn't sign.
    """
    header = record.header
    body = record.body
    if not isinstance(permit.body, Permit) or not isinstance(body, Observation) or body.claim != STOP_CLAIM:
        return None
    if (header.authority, header.outcome, header.subject) != (
        permit.header.authority,
        "observed",
        (permit.id,),
    ):
        return None
    return parse_stop(body)


def parse_stop(body: Observation) -> Stop | None:
    """Parse an observation's parameters, regardless of who signed it. Return `None` if they are malformed."""
    status = body.parameters.get("status")
    causes = body.parameters.get("causes", "")
    ranges = body.parameters.get("outputs")
    if not isinstance(causes, str) or not isinstance(ranges, str):
        return None
    codes = tuple(causes.split(" ")) if causes else ()
    outputs = set[int]()
    if not all(matches_type(code, Code) for code in codes):
        return None
    for text in ranges.split(" "):
        if (found := _RANGE.fullmatch(text)) is None:
            return None
        first = int(found[1])
        last = int(found[2] or found[1])
        if not first <= last < PARTITION_GROUPS_MAX:
            return None
        outputs.update(range(first, last + 1))
    match status:
        case "blocked" | "failed" | "discarded":
            return Stop(status, codes, frozenset(outputs))
        case _:
            return None
