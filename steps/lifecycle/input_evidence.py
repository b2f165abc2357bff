"""Builds the evidence with which a step shows its node why it may rely on the record of each input.

The node decides (see `node/intents/execution/input_evidence.py`). A runner states whether it hashes each input when it
calls `StepLifecycle.start`, and adds whatever else it knows to `InputFacts`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeAlias

from comity.node.client import CodedReason, NodeClient, NodeError, ReadRequest, StepRequest, StepResponse
from comity.node.client.stored_data_schemas import EvidenceKind, InputEvidence, ListReport, WriteEvidence
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.lifecycle.errors import ReadRefused, translate_node_error
from comity.steps.storage.interfaces import UNBOUND

if TYPE_CHECKING:
    from comity.steps.storage.store import Store

ListState: TypeAlias = Literal["matches", "differs", "pending", "unknown"]
"""What a runner has found out about a filter list. Only `differs` and `pending` are reported to the node."""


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
        pending = [ListReport(name, "pending") for name, state in self.lists.items() if state == "pending"]
        return pending + [
            ListReport(name, "differs") for name, state in self.lists.items() if state == "differs"
        ]


def check_evidence_for_older_node(
    client: NodeClient, request: StepRequest, response: StepResponse, evidence: Sequence[InputEvidence]
) -> None:
    """Raise `ReadRefused` if an input may have a gap that a node before 0.7.0 would overlook at the start."""
    in_audit_mode = {
        name for asset in response.inputs_needing_hash for name in (asset, AssetName.from_id(asset).path)
    }
    for entry in evidence:
        is_overwritten = entry.kind == "unhashed" and entry.asset in in_audit_mode
        if not entry.is_waived and (
            is_overwritten
            or entry.writes.lost_writes
            or _has_changed_source(client, request, response, entry)
        ):
            text = (
                f"{entry.asset}, or a source of that view, may have been written after its latest record."
                " Materialize it again. For details, upgrade the node to this step's version of Comity."
            )
            raise ReadRefused(text, [CodedReason("content_changed", message=text)], response)


def _has_changed_source(
    client: NodeClient, request: StepRequest, response: StepResponse, entry: InputEvidence
) -> bool:
    if not (views := entry.writes.view_sources):
        return False
    if any(output.asset in sources for output in request.outputs for sources in views.values()):
        return True
    probes = (
        ReadRequest(
            response.intent,
            spec.asset,
            UNBOUND.digest,
            0,
            spec.partition,
            views=sorted(views),
            view_sources=views,
        )
        for spec in request.inputs
        if spec.asset == entry.asset
    )
    try:
        answers = [client.verify_input(probe) for probe in probes]
    except NodeError as exc:
        raise translate_node_error(ReadRefused, f"Cannot verify {entry.asset}", exc) from exc
    return any(answer.changed_sources and not (answer.bound and entry.kind == "hashed") for answer in answers)
