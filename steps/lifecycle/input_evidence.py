"""Builds the evidence with which a step shows its node why it may rely on the record of each input.

The node decides (see `node/intents/execution/input_evidence.py`). A runner states whether it hashes each input when it
calls `StepLifecycle.start`, and adds whatever else it knows to `InputFacts`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeAlias

from comity.node.client.stored_data_schemas import EvidenceKind, InputEvidence, ListReport, WriteEvidence

if TYPE_CHECKING:
    from comity.steps.storage.store import Store

ListState: TypeAlias = Literal["matches", "differs", "unreadable", "pending", "unknown"]
"""What a runner has found out about a filter list. Every state except `unknown` is reported to the node."""


@dataclass(slots=True)
class InputFacts:
    """What a runner knows about its inputs, which are named as in the step's request.

    Attributes:
        is_waived: Whether the user accepts unhashed inputs whose records have gaps.
        writes: The views and lost writes that affect each input.
        lists: What the runner has found out about the step's filter lists.
        stores: The stores in which to look for the other lists, or `None` for the default store.
        may_send: Whether the step runs the project's own program, which may upload an export, rather than dbt models.
        defined_assets: Whether the project still defines each of the `filtered_assets` in the node's response.
    """

    is_waived: bool = False
    writes: dict[str, WriteEvidence] = field(default_factory=dict[str, WriteEvidence])
    lists: dict[str, ListState] = field(default_factory=dict[str, ListState])
    stores: Sequence[Store] | None = None
    may_send: bool = False
    defined_assets: dict[str, bool] = field(default_factory=dict[str, bool])

    def build_evidence(self, inputs: Iterable[str], kinds: Mapping[str, EvidenceKind]) -> list[InputEvidence]:
        """Return the evidence for `inputs`, or raise `ValueError` if `kinds` omits an input."""
        evidence = list[InputEvidence]()
        for name in inputs:
            if name not in kinds:
                raise ValueError(f"The step's runner didn't state whether it hashes the input {name}.")
            writes = self.writes.get(name, WriteEvidence())
            evidence.append(InputEvidence(name, kinds[name], self.is_waived, writes))
        return evidence

    def build_list_reports(self) -> list[ListReport]:
        reports = list[ListReport]()
        for name, state in self.lists.items():
            if state != "unknown":
                reports.append(ListReport(name, state))
        return reports
