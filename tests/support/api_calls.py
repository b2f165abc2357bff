"""Common local API calls for tests with running nodes: issue credentials, submit steps, and record outputs."""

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
from in_process_nodes import InProcessNode, create_coalition, create_signing_context, run_connected_nodes
from memory_coalition import NORTH
from node_barrier import settle_async

CODE_DIGEST = sha256(b"code").hex()
SOLO = (NORTH,)


@asynccontextmanager
async def run_solo_node(directory: Path, **options: Any) -> AsyncGenerator[InProcessNode]:
    """Run the node of a single-member coalition that has an automation credential."""
    node_dirs = create_coalition(directory, SOLO, **options)
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        yield nodes[NORTH]


async def publish_automation_credential(node: InProcessNode, **changes: Any) -> SignedRecord:
    """Publish an automation credential that is held by the node's own key, and return its record."""
    credential_options = CredentialOptions(
        "node/n1", "automation", ("data-steward",), node_key=True, assets=("**",)
    )
    record, _ = sign_credential(
        create_signing_context(node.home), dataclasses.replace(credential_options, **changes)
    )
    await submit_record(node, record)
    return record


async def create_approver(node: InProcessNode, key: Path, *classes: str) -> str:
    """Create a key and a credential for a person who can approve with `classes`, and return the credential ID."""
    create_key(key)
    public = key.with_name(f"{key.stem}.pub.json")
    credential_options = CredentialOptions(
        f"person/{key.stem}", "person", classes, public, actions=("approve",), assets=("**",)
    )
    record, _ = sign_credential(create_signing_context(node.home), credential_options)
    await submit_record(node, record)
    return record.id.hex()


async def submit_record(node: InProcessNode, record: SignedRecord) -> Any:
    response = await node.call_api(lambda client: client.submit_record(record.to_bytes()), "operator")
    await settle_async()
    return response


def build_step_request(output: str, *inputs: str, **changes: Any) -> StepRequest:
    request = StepRequest(
        orchestrator="dagster",
        run="run-1",
        step=output,
        job="study",
        code=CODE_DIGEST,
        outputs=[OutputSpec(output, media_type="text/csv")],
        inputs=[InputSpec(name) for name in inputs],
        wait_s=10.0,
    )
    return dataclasses.replace(request, **changes)


async def submit_step(node: InProcessNode, request: StepRequest) -> StepResponse:
    response = await node.call_api(lambda client: client.submit_step(request))
    await settle_async()
    return response


async def materialize_output(
    node: InProcessNode,
    response: StepResponse,
    content: bytes,
    media_type: str = "text/csv",
    *,
    copies: bool = False,
    withheld: list[str] | None = None,
) -> str:
    """Start a permitted step, record `content` as its only output, and return the output's sidecar."""
    (output,) = response.outputs
    started = await node.call_api(
        lambda client: client.start_output(StartRequest(response.intent, output.asset, copies=copies))
    )
    request = MaterializationRequest(
        intent=response.intent,
        start=started.start,
        asset=output.asset,
        digest=sha256(content).hex(),
        size=len(content),
        media_type=media_type,
        rows=1,
        columns=output.columns,
        salted=output.asset in response.salted,
        columns_withheld=withheld,
    )
    recorded = await node.call_api(lambda client: client.record_materialization(request))
    await settle_async()
    return recorded.sidecar


async def materialize_released_asset(node: InProcessNode) -> str:
    """Materialize `patients`, derive `released` from it, and return the sidecar of `released`."""
    await materialize_output(
        node, await submit_step(node, build_step_request("patients", purpose="survival_study")), b"patients"
    )
    response = await submit_step(node, build_step_request("released", "patients", purpose="survival_study"))
    assert response.outcome == "restrict", response
    return await materialize_output(node, response, b"released", withheld=["inst", "age", "meal_cal"])


PURPOSES_WITH_EXECUTION_MODES = (Purpose("care", ways=("dry_run", "staged")), Purpose("survival_study"))


async def materialize_and_invalidate(node: InProcessNode) -> list[StepResponse]:
    """Materialize two versions of `plain/a`, then fail a verification of the second so that it is rolled back."""
    output = OutputSpec("plain/a", media_type="text/csv", reversible=True, isolates=True)
    responses: list[StepResponse] = []
    for run in ("run-1", "run-2"):
        responses.append(await submit_step(node, build_step_request("plain/a", run=run, outputs=[output])))
        await materialize_output(node, responses[-1], run.encode())
    failed = VerificationRequest("plain/a", "failed", checks=[CodedReason("row_count_wrong")])
    assert (await node.call_api(lambda client: client.publish_verification(failed), "operator")).counts
    return responses


def get_coalition_id(node: InProcessNode) -> bytes:
    return bytes.fromhex(node.ready.coalition)
