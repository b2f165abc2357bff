"""Tests that genuine permits, start records, files, tickets, and approvals can't be replayed or used out of context."""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from api_calls import (
    build_step_request,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.node.client import (
    MaterializationRequest,
    NodeClient,
    NodeError,
    NotPermittedError,
    OutputSpec,
    ReadRequest,
    ReadResponse,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.launch_schemas import compute_continuation_id
from comity.node.client.step_schemas import StepMeasurement
from comity.node.node_dir.keystore import create_key, get_public_key_path
from comity.node.signing.approvals_and_tickets import TicketOptions, sign_launch_ticket
from comity.node.signing.context import now
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.bodies.execution import Observation
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import (
    InProcessNode,
    create_coalition,
    create_signing_context,
    open_node_group,
    run_connected_nodes,
)
from memory_coalition import NORTH, SOUTH
from node_barrier import UNTIL_SETTLED_S

pytestmark = pytest.mark.slow_file

PAIR = (NORTH, SOUTH)
ASSET = f"{NORTH}/plain/a"


@asynccontextmanager
async def run_two_nodes(directory: Path) -> AsyncGenerator[tuple[InProcessNode, InProcessNode]]:
    """A writer and a partner."""
    async with run_connected_nodes(create_coalition(directory, PAIR)) as nodes:
        for node in nodes.values():
            await publish_automation_credential(node)
        yield nodes[NORTH], nodes[SOUTH]


def with_partition(request: StepRequest, partition: str) -> StepRequest:
    (output,) = request.outputs
    return dataclasses.replace(request, outputs=[OutputSpec(output.asset, partition, media_type="text/csv")])


async def make_partition(node: InProcessNode, partition: str, content: bytes) -> str:
    response = await submit_step(
        node, with_partition(build_step_request("plain/a", run=f"run-{partition}"), partition)
    )
    started = await node.call_api(
        lambda client: client.start_output(StartRequest(response.intent, ASSET, partition))
    )
    request = build_materialization_request(response.intent, started.start, content, partition)
    return (await node.call_api(lambda client: client.record_materialization(request))).sidecar


def build_materialization_request(
    intent: str, start: str, content: bytes, partition: str = ""
) -> MaterializationRequest:
    digest = sha256(content).hex()
    return MaterializationRequest(intent, start, ASSET, digest, len(content), "text/csv", partition=partition)


def build_read_request(content: bytes, sidecar: str, partition: str = "") -> ReadRequest:
    return ReadRequest("", ASSET, sha256(content).hex(), len(content), sidecar=sidecar, partition=partition)


async def verify_input(node: InProcessNode, request: ReadRequest) -> ReadResponse:
    return await node.call_api(lambda client: client.verify_input(request))


async def get_start_error_code(node: InProcessNode, intent: str) -> str:
    with pytest.raises(NodeError) as caught:
        await node.call_api(lambda client: client.start_output(StartRequest(intent, ASSET)))
    return caught.value.code


async def get_materialization_error_code(node: InProcessNode, request: MaterializationRequest) -> str:
    with pytest.raises(NodeError) as caught:
        await node.call_api(lambda client: client.record_materialization(request))
    return caught.value.code


async def materialize_twice(north: InProcessNode) -> tuple[str, str]:
    """Two generations of one asset, by two runs. Answers with the sidecars."""
    first = await materialize_output(
        north, await submit_step(north, build_step_request("plain/a", run="run-1")), b"first"
    )
    second = await materialize_output(
        north, await submit_step(north, build_step_request("plain/a", run="run-2")), b"second"
    )
    return first, second


# Permits, starts and attempts


async def test_used_permit_cannot_be_reused_by_second_run(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        await materialize_output(north, first, b"first")
        assert await get_start_error_code(north, first.intent) == "permit_used"
        # The second run is given an intent of its own, for the next generation.
        second = await submit_step(north, build_step_request("plain/a", run="run-2"))
        assert (second.outcome, second.intent != first.intent) == ("execute", True)


async def test_start_record_cannot_be_reused_for_second_materialization(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        response = await submit_step(north, build_step_request("plain/a"))
        started = await north.call_api(
            lambda client: client.start_output(StartRequest(response.intent, ASSET))
        )
        await north.call_api(
            lambda client: client.record_materialization(
                build_materialization_request(response.intent, started.start, b"one")
            )
        )
        second_request = build_materialization_request(response.intent, started.start, b"other")
        assert await get_materialization_error_code(north, second_request) == "permit_used"


@pytest.mark.quick
async def test_resuming_run_is_evaluated_under_its_own_credential_and_purpose(temp_dir: Path) -> None:
    """As a graph does that somebody else executes again from where it failed."""
    async with run_two_nodes(temp_dir) as (north, _):
        wide_credential, narrow_credential = [
            await publish_automation_credential(north, subject=f"node/{name}", assets=(f"*/plain/{name}",))
            for name in ("a", "b")
        ]
        first_request = build_step_request("plain/a", run="run-1", credential=wide_credential.id.hex())
        first = await submit_step(north, first_request)
        await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
        )
        second_request = dataclasses.replace(first_request, run="run-2", resumes=["run-1"], goes_on=["run-1"])
        assert (await submit_step(north, second_request)).intent == first.intent
        other = await submit_step(
            north, dataclasses.replace(second_request, credential=narrow_credential.id.hex())
        )
        assert (other.outcome, other.intent != first.intent) == ("refuse", True)
        other = await submit_step(north, dataclasses.replace(second_request, purpose="survival_study"))
        assert other.intent != first.intent


async def test_attempt_numbers_are_unique_and_limited(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        response = await submit_step(north, build_step_request("plain/a"))
        details = await north.call_api(lambda client: client.get_intent(response.intent), "reader")
        request = StartRequest(response.intent, ASSET)
        attempts = [
            (await north.call_api(lambda client: client.start_output(request))).attempt
            for _ in range(details["body"]["attempts_max"])
        ]
        assert attempts == list(range(1, details["body"]["attempts_max"] + 1))
        assert await get_start_error_code(north, response.intent) == "attempts_used"


async def test_rejects_start_record_of_other_node_or_run(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, south):
        partner_response = await submit_step(south, build_step_request("plain/a"))
        partner_start = await south.call_api(
            lambda client: client.start_output(StartRequest(partner_response.intent, f"{SOUTH}/plain/a"))
        )
        # Of the same output: another run with other code.
        other = await submit_step(
            north, build_step_request("plain/a", run="run-b", code=sha256(b"other").hex())
        )
        other_start = await north.call_api(
            lambda client: client.start_output(StartRequest(other.intent, ASSET))
        )
        response = await submit_step(north, build_step_request("plain/a"))
        for start in (partner_start.start, other_start.start):
            request = build_materialization_request(response.intent, start, b"a")
            assert await get_materialization_error_code(north, request) == "start_unknown"


# Files and lineage


async def test_rejects_superseded_version_of_partner_asset(temp_dir: Path) -> None:
    """The writer is asked for what is newest: without a run, and in one, whose decision says which version is read."""
    async with run_two_nodes(temp_dir) as (north, south):
        first, second = await materialize_twice(north)
        old = build_read_request(b"first", first)
        new = build_read_request(b"second", second)
        read_response = await verify_input(south, old)
        assert (read_response.admitted, read_response.causes[0].code) == (False, "lineage_of_another")
        assert "generation 1" in read_response.causes[0].message
        assert "the step expected generation 2" in read_response.causes[0].message
        assert (await verify_input(south, new)).admitted
        response = await submit_step(south, build_step_request("plain/from", ASSET))
        read_response = await verify_input(south, dataclasses.replace(old, intent=response.intent))
        assert (read_response.admitted, read_response.causes[0].code) == (False, "lineage_of_another")
        assert (await verify_input(south, dataclasses.replace(new, intent=response.intent))).admitted


@pytest.mark.quick
async def test_error_for_superseded_own_file_names_run_that_wrote_newer_version(temp_dir: Path) -> None:
    """Two programs make one asset in two folders, and somebody reads the older one."""
    async with run_two_nodes(temp_dir) as (north, _):
        first, _ = await materialize_twice(north)
        (cause,) = (await verify_input(north, build_read_request(b"first", first))).causes
        assert (cause.code, cause.parameters["found"]) == ("lineage_of_another", 1)
        assert (cause.parameters["generation"], cause.parameters["run"]) == (2, "run-2")
        older, _, newer = cause.message.partition(", but the step expected ")
        assert "generation 1 (created on 20" in older
        assert "by dagster run run-1, step plain/a" in older
        assert "by dagster run run-2, step plain/a), which is stored wherever that run writes" in newer


async def test_old_version_of_offline_writer_is_readable_until_newer_one_is_seen(temp_dir: Path) -> None:
    """Who has seen the newer one refuses the older. Who has not cannot know: it reads what is genuine."""
    node_dirs = create_coalition(temp_dir, PAIR)
    async with open_node_group() as node_group:
        north, south = [await node_group.start(node_dirs[member]) for member in PAIR]
        for node in (north, south):
            await node.wait_for_members(len(PAIR))
            await publish_automation_credential(node)
        first = await materialize_output(
            north, await submit_step(north, build_step_request("plain/a", run="run-1")), b"first"
        )
        permitted = await submit_step(north, build_step_request("plain/a", run="run-2"))
        # It is made while nobody else is there to hear of it.
        await south.shut_down()
        second = await materialize_output(north, permitted, b"second")
        await north.shut_down()
        south = await node_group.start(node_dirs[SOUTH])
        old = build_read_request(b"first", first)
        new = build_read_request(b"second", second)
        assert (await verify_input(south, old)).admitted
        assert (await verify_input(south, new)).admitted
        read_response = await verify_input(south, old)
        assert (read_response.admitted, read_response.causes[0].code) == (False, "lineage_of_another")


async def test_rejects_genuine_file_from_other_partition(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, south):
        sidecars = {name: await make_partition(north, name, name.encode()) for name in ("monday", "tuesday")}
        right = build_read_request(b"monday", sidecars["monday"], partition="monday")
        assert (await verify_input(south, right)).admitted
        read_response = await verify_input(
            south, build_read_request(b"tuesday", sidecars["tuesday"], partition="monday")
        )
        assert (read_response.admitted, read_response.causes[0].code) == (False, "lineage_of_another")
        assert read_response.causes[0].parameters["made_partition"] == "tuesday"


async def test_sidecar_cannot_vouch_for_other_asset_or_content(temp_dir: Path) -> None:
    """A sidecar of another asset or another run's version vouches for the bytes that it was made for alone."""
    async with run_two_nodes(temp_dir) as (north, south):
        own_sidecar = await materialize_output(
            north, await submit_step(north, build_step_request("plain/a")), b"mine"
        )
        other = await materialize_output(
            north, await submit_step(north, build_step_request("plain/b", run="run-b")), b"other"
        )
        # Bytes of a, with what vouches for b; and bytes of b under the name of a, with what vouches for b.
        assert (
            await verify_input(south, build_read_request(b"mine", other))
        ).admitted  # a's own head vouches for it
        read_response = await verify_input(south, build_read_request(b"other", other))
        assert (read_response.admitted, read_response.causes[0].code) == (False, "lineage_of_another")
        read_response = await verify_input(south, build_read_request(b"other", own_sidecar))
        assert (read_response.admitted, read_response.causes[0].code) == (False, "content_changed")


# What people sign


async def with_person(north: InProcessNode, options: CredentialOptions) -> SigningIdentity:
    path = north.home.path / f"{options.subject.rpartition('/')[2]}.pem"
    create_key(path)
    credential, _ = sign_credential(
        create_signing_context(north.home), dataclasses.replace(options, public=get_public_key_path(path))
    )
    await submit_record(north, credential)
    return create_signing_context(north.home).load_holder_identity(path, credential)


async def test_ticket_bound_to_run_is_refused_for_other_run(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        options = CredentialOptions("operator/ana", "person", ("data-steward",), assets=("**",))
        holder = await with_person(north, options)

        def sign_ticket(for_run: str, assets: str) -> str:
            ticket_options = TicketOptions(run=for_run, job="study", assets=(assets,))
            return base64.b64encode(sign_launch_ticket(holder, ticket_options).to_bytes()).decode()

        async def submit_run(
            name: str, output: str, ticket: str = sign_ticket("run-1", "plain/**")
        ) -> StepResponse:
            return await submit_step(north, build_step_request(output, run=name, ticket=ticket))

        first = await submit_run("run-1", "plain/a")
        assert first.outcome == "execute"
        # What the first one has been permitted and not begun is not for the second, either.
        for name, ticket in (
            ("run-2", sign_ticket("run-1", "plain/**")),
            ("run-4", sign_ticket("run-4", "plain/b")),
        ):
            same = await submit_run(name, "plain/a", ticket)
            assert (same.outcome, same.intent != first.intent) == ("refuse", True)
        # Who has a ticket of its own for it may as well have that.
        assert (await submit_run("run-3", "plain/a", sign_ticket("run-3", "plain/*"))).intent == first.intent
        second = await submit_run("run-2", "plain/b")
        assert second.outcome == "refuse"
        assert [(c.code, c.parameters["bound"]) for c in second.causes] == [("ticket_bound", "run")]


async def test_ticket_without_run_id_is_valid_only_for_first_run(temp_dir: Path) -> None:
    """One that names no run is for the first that comes with it, whatever its id."""
    async with run_two_nodes(temp_dir) as (north, _):
        options = CredentialOptions("operator/ana", "person", ("data-steward",), assets=("**",))
        holder = await with_person(north, options)
        ticket = sign_launch_ticket(holder, TicketOptions(run="", job="study", assets=("plain/**",)))
        text = base64.b64encode(ticket.to_bytes()).decode()

        async def submit_run(name: str, output: str) -> StepResponse:
            return await submit_step(north, build_step_request(output, run=name, ticket=text))

        first = await submit_run("run-1", "plain/a")
        assert (first.outcome, (await submit_run("run-1", "plain/b")).outcome) == ("execute", "execute")
        with pytest.raises(NotPermittedError) as caught:
            await submit_run("run-2", "plain/c")
        assert caught.value.code == "ticket_used"


async def test_permit_started_by_one_run_is_refused_for_another(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        started = await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
        )
        assert started.attempt == 1
        with pytest.raises(NotPermittedError) as caught:
            await north.call_api(
                lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-2"))
            )
        assert caught.value.code == "permit_of_another_run"
        # Another run is given an intent of its own, and the same run goes on with its next attempt.
        second = await submit_step(north, build_step_request("plain/a", run="run-2"))
        assert (second.outcome, second.intent != first.intent) == ("execute", True)
        second_response = await submit_step(north, build_step_request("plain/a", run="run-1"))
        assert second_response.intent == first.intent
        started = await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
        )
        assert started.attempt == 2


@pytest.mark.quick
async def test_run_cannot_start_under_permit_it_never_requested(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        # Something else that the other run asked for is no claim, and neither is saying that it resumes the first.
        await submit_step(north, build_step_request("plain/b", run="run-2"))
        for resumes in ([], ["run-1"]):
            start_request = StartRequest(first.intent, ASSET, run="run-2", resumes=resumes)
            with pytest.raises(NotPermittedError) as caught:
                await north.call_api(partial(NodeClient.start_output, form=start_request))
            assert caught.value.code == "permit_of_another_run"
        started = await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
        )
        assert started.attempt == 1


async def test_unstarted_permit_can_be_taken_over_by_identical_run(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        second = await submit_step(north, build_step_request("plain/a", run="run-2"))
        assert second.intent == first.intent
        await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-2"))
        )
        with pytest.raises(NotPermittedError) as caught:
            await north.call_api(
                lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
            )
        assert caught.value.code == "permit_of_another_run"


@pytest.mark.quick
async def test_permit_with_legacy_code_digest_is_reused_for_same_code(temp_dir: Path) -> None:
    """They named all files of the evidence, with those that nothing uses."""
    code_digest = sha256(b"all files").hex()
    used = sha256(b"files that may run").hex()
    evidence = StepMeasurement(
        "CPython 3.11.7", "linux-x86_64", sha256(b"installed").hex(), 1, code_digest, 3
    )
    async with run_two_nodes(temp_dir) as (north, _):
        first = await submit_step(
            north, build_step_request("plain/a", run="run-1", code=code_digest, context=evidence)
        )
        second = await submit_step(
            north, build_step_request("plain/a", run="run-2", code=used, context=evidence)
        )
        other = await submit_step(north, build_step_request("plain/a", run="run-3", code=used))
        assert (second.intent, other.intent != first.intent) == (first.intent, True)


@pytest.mark.quick
async def test_permit_is_not_reused_for_different_configuration(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):

        async def submit_with_configuration(submit_run: str, configuration: bytes) -> str:
            request = build_step_request("plain/a", run=submit_run, configuration=configuration.hex())
            return (await submit_step(north, request)).intent

        first = await submit_with_configuration("run-1", sha256(b"a.csv"))
        assert await submit_with_configuration("run-2", sha256(b"b.csv")) != first
        assert await submit_with_configuration("run-3", sha256(b"a.csv")) == first


async def test_only_designated_continuation_run_can_continue_run(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        child = compute_continuation_id("run-1")
        request = dataclasses.replace(build_step_request("plain/a", run=child), continues="run-1")
        assert (await submit_step(north, request)).intent == first.intent
        other = dataclasses.replace(build_step_request("plain/b", run=child), continues="run-1")
        child_response = await submit_step(north, other)
        body = (await north.call_api(lambda client: client.get_intent(child_response.intent), "reader"))[
            "body"
        ]
        assert body["run"]["run"] == "run-1"
        for submit_run in ("run-2", "run-1"):
            with pytest.raises(NodeError) as caught:
                await submit_step(north, dataclasses.replace(request, run=submit_run))
            assert caught.value.code == "form_invalid"


async def test_approval_does_not_apply_to_other_intent(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, south):
        await materialize_released_asset(north)
        options = CredentialOptions(
            "operator/dpo",
            "person",
            ("data-protection-officer",),
            actions=("approve",),
            assets=("*/pooled",),
        )
        officer = await with_person(south, options)

        async def submit_deferred(submit_run: str) -> StepResponse:
            request = build_step_request(
                "pooled",
                f"{NORTH}/released",
                run=submit_run,
                purpose="survival_study",
                wait_s=UNTIL_SETTLED_S,
            )
            return await submit_step(
                north, dataclasses.replace(request, code=sha256(submit_run.encode()).hex())
            )

        shown_response = await submit_deferred("run-1")
        other = await submit_deferred("run-2")
        assert (shown_response.outcome, other.outcome) == ("defer", "defer")
        digest = bytes.fromhex(
            (await north.call_api(lambda client: client.get_record(shown_response.intent), "reader"))[
                "header"
            ]["body"]["digest"]
        )
        # It names the other intent, and was shown the first one.
        body = Observation(salt=NO_SALT, claim="approval", shown=digest)
        replayed_record = officer.create_record(
            "observation", body, now(), subject=(bytes.fromhex(other.intent),), outcome="approved"
        )
        await submit_record(north, replayed_record)
        step_response = await north.call_api(lambda client: client.get_step(other.intent, 2.0))
        assert step_response.outcome == "defer"
        genuine_record = officer.create_record(
            "observation", body, now(), subject=(bytes.fromhex(shown_response.intent),), outcome="approved"
        )
        await submit_record(north, genuine_record)
        decided = await north.call_api(lambda client: client.get_step(shown_response.intent, 10.0))
        assert decided.outcome == "execute"
        step_response = await north.call_api(lambda client: client.get_step(other.intent, 1.0))
        assert step_response.outcome == "defer"
