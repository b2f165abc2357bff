"""Tests that after a policy becomes stricter, steps can't read newly withheld columns until the asset is rebuilt."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from comity.attestation.authority.authoring import SigningIdentity
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import InputSpec, OutputSpec, StepRequest
from comity.node.intents.deciding.explanations import explain_step
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.drafting.drafts import collect_output_columns, draft_intent, find_missing_inputs
from comity.node.views.why import build_why_response
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import copy_execution_records, materialize_released_asset, obtain_permit
from memory_coalition import (
    COLUMNS,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    START,
    MemoryCoalition,
    build_policy_body,
    hash_body,
    sign_with_own_salt,
)
from memory_network import MemoryNetwork
from next_epochs import build_next_epoch
from virtual_time_nodes import TrioClock, VirtualTimeNode

RELEASED = f"{NORTH}/released"


def build_read_step(**output: Any) -> StepRequest:
    outputs = [OutputSpec("plain/summary", **output)]
    read = [InputSpec(RELEASED)]
    return StepRequest(
        "dagster", "run-2", "summary", "job", sha256(b"code").hex(), outputs, read, purpose="care"
    )


class Reader:
    """The node of a member that holds the lineage of a table which Clinic North has released."""

    def __init__(self, member: str) -> None:
        self.memory_coalition = MemoryCoalition()
        materialize_released_asset(self.memory_coalition, NORTH)
        copy_execution_records(self.memory_coalition, NORTH, INSTITUTE)
        self.node = VirtualTimeNode(self.memory_coalition[member], MemoryNetwork(Random(1)), TrioClock())
        self.core = self.node.core
        self.defaults = StepDefaults(
            "care", self.memory_coalition[member].credentials["automation/main"][1].id
        )
        self.admit_lineage()

    def admit_lineage(self) -> None:
        record_set = self.memory_coalition[NORTH].record_set
        self.core.admit_records(
            [*self.memory_coalition.common, *(record_set.get(i).record for i in tuple(record_set._execution))]
        )
        self.core.drain_outbox()

    def withhold(self, *columns: str) -> None:
        """All members sign a policy that makes these columns quasi-identifiers."""
        body = build_policy_body()
        rules = [
            AssetRule(
                rule.pattern,
                rule.data_class,
                columns=tuple(
                    ColumnClass(column.name, "quasi_identifier") if column.name in columns else column
                    for column in rule.columns
                ),
                rows_by=rule.rows_by,
            )
            for rule in body.assets
        ]
        policy = build_policy_body(assets=tuple(rules))
        author: SigningIdentity = self.memory_coalition[NORTH].owner
        record = sign_with_own_salt(author, "policy", policy)
        self.core.admit_records([record])
        epoch = build_next_epoch(self.memory_coalition, START - 1, policies=(hash_body(policy),))
        self.core.accept_epoch(epoch)
        for organization in self.memory_coalition.members.values():
            organization.record_set.admit([record])
            organization.record_set.adopt_epoch(epoch)

    def ask(self, request: StepRequest) -> Any:
        return draft_intent(self.core, request, self.defaults).intent


@pytest.mark.parametrize("member", [NORTH, INSTITUTE])
async def test_input_with_newly_withheld_column_is_blocked_until_rematerialized(
    autojump_clock: object, member: str
) -> None:
    reader = Reader(member)
    assert reader.ask(build_read_step())
    reader.withhold("sex", "time")
    with pytest.raises(
        RequestRefusedError, match=f"until {NORTH} materializes it again. Affected columns: time, sex"
    ) as refused:
        reader.ask(build_read_step())
    assert refused.value.code == "input_without_lineage"
    assert (f"Ask {NORTH}" in refused.value.hint) == (member != NORTH)
    explanation = explain_step(reader.core, build_read_step(), reader.defaults, frozenset(FOUR_MEMBERS))
    assert (explanation.outcome, explanation.causes[0].code) == ("defer", "input_without_lineage")
    (mark,) = build_why_response(reader.core, RELEASED)["marks"]
    assert (mark["kind"], mark["message"]) == ("epoch", refused.value.message)
    assert find_missing_inputs(reader.core, [(RELEASED, "")]) == [(RELEASED, "")]
    # The writer makes it again, without the columns.
    clinic = reader.memory_coalition[NORTH]
    known = [clinic.record_set.get(record_id) for record_id in clinic.record_set._execution]
    patients = next(
        r.id for r in known if r.header.outcome == "promoted" and r.body.asset.endswith("/patients")
    )
    second_group = PartitionGroup(
        asset=RELEASED,
        items=(OutputPartition(generation=2),),
        columns=COLUMNS,
        inputs=(patients,),
        reversible=True,
    )
    clinic.record_materialization(
        obtain_permit(
            reader.memory_coalition,
            clinic.intent(groups=(second_group,), purpose="survival_study", run="run-3"),
        )
    )
    reader.admit_lineage()
    assert reader.ask(build_read_step())


async def test_step_proceeds_if_outputs_omit_withheld_columns(autojump_clock: object) -> None:
    reader = Reader(INSTITUTE)
    reader.withhold("sex")
    assert reader.ask(build_read_step(columns=["status", "ph_ecog"]))
    with pytest.raises(RequestRefusedError, match="Affected columns: sex"):
        reader.ask(build_read_step(columns=["status", "sex"]))
    multi_output_request = replace(
        build_read_step(columns=["status"]),
        outputs=[OutputSpec("plain/a", columns=["status"]), OutputSpec("plain/b")],
    )
    assert collect_output_columns(reader.core, multi_output_request.outputs) is None
    with pytest.raises(RequestRefusedError, match="Affected columns: sex"):
        reader.ask(multi_output_request)


async def test_stricter_policy_does_not_block_version_without_withheld_column(autojump_clock: object) -> None:
    reader = Reader(INSTITUTE)
    reader.withhold("inst")  # the version never had it
    assert reader.ask(build_read_step())
