"""The share of a step that one of several coalitions decides. `border` makes it, and `drafts` writes its intent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from comity.node.client.forms import StepForm
from comity.protocol.contradictions import Slot
from comity.protocol.execution import Crossing
from comity.protocol.ways import Way


@dataclass(frozen=True, slots=True)
class Share(StepForm):
    """A step with the outputs that concern one coalition, and with the inputs that it has records of.

    Attributes:
        crossings: by output, the data that it is made from and that only other coalitions have records of.
        crossed: the versions behind each origin of the crossings. Only this node knows them.
        is_whole: whether the share has all outputs of the step.
        way: the way that another coalition has chosen for the step; None if this one chooses.
        purpose_known: whether a policy of another coalition names the purpose.
    """

    crossings: Mapping[str, tuple[Crossing, ...]] = field(default_factory=dict[str, tuple[Crossing, ...]])
    crossed: Mapping[bytes, tuple[Slot, ...]] = field(default_factory=dict[bytes, tuple[Slot, ...]])
    is_whole: bool = True
    way: Way | None = None
    purpose_known: bool = False
