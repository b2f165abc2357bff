"""What programs and people ask a node for, over its local API: the calls that several tests make."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from comity.node.client import (
    CodedReason,
    InputSpec,
    MaterializationRequest,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
    VerificationRequest,
)
from comity.node.node_dir.keystore import create_key
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.bodies.governance import Purpose
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from houses import RunningHouse, found, hand_of, inhabited
from waiting import submit_for_votes
from world import NORTH

CODE = sha256(b"code").hex()
SOLO = (NORTH,)


@asynccontextmanager
async def solo(place: Path, **options: Any) -> AsyncGenerator[RunningHouse]:
    """The node of a coalition of one, with a credential for automation."""
    homes = found(place, SOLO, **options)
    async with inhabited(homes) as houses:
        await equip(houses[NORTH])
        yield houses[NORTH]


async def equip(house: RunningHouse, **changes: Any) -> SignedRecord:
    """Publish a credential that the node's own key holds."""
    wish = CredentialOptions("node/n1", "automation", ("data-steward",), node_key=True, assets=("**",))
    record, _ = sign_credential(hand_of(house.home), dataclasses.replace(wish, **changes))
    await submit_record(house, record)
    return record


async def approver(house: RunningHouse, key: Path, *classes: str) -> str:
    """Make the key of a person who may approve with these classes. Answers with the id of the credential."""
    create_key(key)
    public = key.with_name(f"{key.stem}.pub.json")
    wish = CredentialOptions(
        f"person/{key.stem}", "person", classes, public, actions=("approve",), assets=("**",)
    )
    record, _ = sign_credential(hand_of(house.home), wish)
    await submit_record(house, record)
    return record.id.hex()


async def submit_record(house: RunningHouse, record: SignedRecord) -> Any:
    return await house.ask(lambda client: client.submit_record(record.to_bytes()), "operator")


def step(output: str, *inputs: str, **changes: Any) -> StepRequest:
    form = StepRequest(
        orchestrator="dagster",
        run="run-1",
        step=output,
        job="study",
        code=CODE,
        outputs=[OutputSpec(output, media_type="text/csv")],
        inputs=[InputSpec(name) for name in inputs],
        wait_s=10.0,
    )
    return dataclasses.replace(form, **changes)


async def submit(house: RunningHouse, form: StepRequest) -> StepResponse:
    return await house.ask(lambda client: submit_for_votes(client, form))


async def make(
    house: RunningHouse,
    answer: StepResponse,
    content: bytes,
    media_type: str = "text/csv",
    *,
    copies: bool = False,
    withheld: list[str] | None = None,
) -> str:
    """Do the work that was permitted; answers with the sidecar."""
    (output,) = answer.outputs
    started = await house.ask(
        lambda client: client.start_output(StartRequest(answer.intent, output.asset, copies=copies))
    )
    form = MaterializationRequest(
        intent=answer.intent,
        start=started.start,
        asset=output.asset,
        digest=sha256(content).hex(),
        size=len(content),
        media_type=media_type,
        rows=1,
        columns=output.columns,
        salted=output.asset in answer.salted,
        columns_withheld=withheld,
    )
    made = await house.ask(lambda client: client.record_materialization(form))
    return made.sidecar


async def released(house: RunningHouse) -> str:
    """`patients`, and `released` from it. Answers with the sidecar of the latter."""
    await make(house, await submit(house, step("patients", purpose="survival_study")), b"patients")
    answer = await submit(house, step("released", "patients", purpose="survival_study"))
    assert answer.outcome == "restrict", answer
    return await make(house, answer, b"released", withheld=["inst", "age", "meal_cal"])


WAYS_FOR_CARE = (Purpose("care", ways=("dry_run", "staged")), Purpose("survival_study"))


async def found_wrong(house: RunningHouse) -> list[StepResponse]:
    """Two versions of `plain/a`, of which the second fails a verification and is rolled back."""
    output = OutputSpec("plain/a", media_type="text/csv", reversible=True, isolates=True)
    answers: list[StepResponse] = []
    for run in ("run-1", "run-2"):
        answers.append(await submit(house, step("plain/a", run=run, outputs=[output])))
        await make(house, answers[-1], run.encode())
    failed = VerificationRequest("plain/a", "failed", checks=[CodedReason("row_count_wrong")])
    assert (await house.ask(lambda client: client.publish_verification(failed), "operator")).counts
    return answers


def coalition(house: RunningHouse) -> bytes:
    return bytes.fromhex(house.ready.coalition)
