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

TWO = (NORTH, SOUTH)
ASSET = f"{NORTH}/plain/a"


@asynccontextmanager
async def two(place: Path) -> AsyncGenerator[tuple[InProcessNode, InProcessNode]]:
    """A writer and a partner."""
    async with run_connected_nodes(create_coalition(place, TWO)) as houses:
        for house in houses.values():
            await publish_automation_credential(house)
        yield houses[NORTH], houses[SOUTH]


def in_partition(form: StepRequest, partition: str) -> StepRequest:
    (output,) = form.outputs
    return dataclasses.replace(form, outputs=[OutputSpec(output.asset, partition, media_type="text/csv")])


async def make_partition(house: InProcessNode, partition: str, content: bytes) -> str:
    answer = await submit_step(
        house, in_partition(build_step_request("plain/a", run=f"run-{partition}"), partition)
    )
    started = await house.call_api(
        lambda client: client.start_output(StartRequest(answer.intent, ASSET, partition))
    )
    form = actuation(answer.intent, started.start, content, partition)
    return (await house.call_api(lambda client: client.record_materialization(form))).sidecar


def actuation(intent: str, start: str, content: bytes, partition: str = "") -> MaterializationRequest:
    digest = sha256(content).hex()
    return MaterializationRequest(intent, start, ASSET, digest, len(content), "text/csv", partition=partition)


def reading(content: bytes, sidecar: str, partition: str = "") -> ReadRequest:
    return ReadRequest("", ASSET, sha256(content).hex(), len(content), sidecar=sidecar, partition=partition)


async def read(house: InProcessNode, form: ReadRequest) -> ReadResponse:
    return await house.call_api(lambda client: client.verify_input(form))


async def refused_start(house: InProcessNode, intent: str) -> str:
    with pytest.raises(NodeError) as caught:
        await house.call_api(lambda client: client.start_output(StartRequest(intent, ASSET)))
    return caught.value.code


async def refused_actuation(house: InProcessNode, form: MaterializationRequest) -> str:
    with pytest.raises(NodeError) as caught:
        await house.call_api(lambda client: client.record_materialization(form))
    return caught.value.code


async def made_twice(north: InProcessNode) -> tuple[str, str]:
    """Two generations of one asset, by two runs. Answers with the sidecars."""
    first = await materialize_output(
        north, await submit_step(north, build_step_request("plain/a", run="run-1")), b"first"
    )
    second = await materialize_output(
        north, await submit_step(north, build_step_request("plain/a", run="run-2")), b"second"
    )
    return first, second


# Permits, starts and attempts


async def test_used_permit_cannot_be_reused_by_second_run(place: Path) -> None:
    async with two(place) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        await materialize_output(north, first, b"first")
        assert await refused_start(north, first.intent) == "permit_used"
        # The second run is given an intent of its own, for the next generation.
        second = await submit_step(north, build_step_request("plain/a", run="run-2"))
        assert (second.outcome, second.intent != first.intent) == ("execute", True)


async def test_start_record_cannot_be_reused_for_second_materialization(place: Path) -> None:
    async with two(place) as (north, _):
        answer = await submit_step(north, build_step_request("plain/a"))
        started = await north.call_api(lambda client: client.start_output(StartRequest(answer.intent, ASSET)))
        await north.call_api(
            lambda client: client.record_materialization(actuation(answer.intent, started.start, b"one"))
        )
        again = actuation(answer.intent, started.start, b"other")
        assert await refused_actuation(north, again) == "permit_used"


@pytest.mark.quick
async def test_resuming_run_is_evaluated_under_its_own_credential_and_purpose(place: Path) -> None:
    """As a graph does that somebody else executes again from where it failed."""
    async with two(place) as (north, _):
        wide, narrow = [
            await publish_automation_credential(north, subject=f"node/{name}", assets=(f"*/plain/{name}",))
            for name in ("a", "b")
        ]
        begun = build_step_request("plain/a", run="run-1", credential=wide.id.hex())
        first = await submit_step(north, begun)
        await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
        )
        again = dataclasses.replace(begun, run="run-2", resumes=["run-1"], goes_on=["run-1"])
        assert (await submit_step(north, again)).intent == first.intent
        other = await submit_step(north, dataclasses.replace(again, credential=narrow.id.hex()))
        assert (other.outcome, other.intent != first.intent) == ("refuse", True)
        other = await submit_step(north, dataclasses.replace(again, purpose="survival_study"))
        assert other.intent != first.intent


async def test_attempt_numbers_are_unique_and_limited(place: Path) -> None:
    async with two(place) as (north, _):
        answer = await submit_step(north, build_step_request("plain/a"))
        shown = await north.call_api(lambda client: client.get_intent(answer.intent), "reader")
        form = StartRequest(answer.intent, ASSET)
        attempts = [
            (await north.call_api(lambda client: client.start_output(form))).attempt
            for _ in range(shown["body"]["attempts_max"])
        ]
        assert attempts == list(range(1, shown["body"]["attempts_max"] + 1))
        assert await refused_start(north, answer.intent) == "attempts_used"


async def test_rejects_start_record_of_other_node_or_run(place: Path) -> None:
    async with two(place) as (north, south):
        theirs = await submit_step(south, build_step_request("plain/a"))
        foreign = await south.call_api(
            lambda client: client.start_output(StartRequest(theirs.intent, f"{SOUTH}/plain/a"))
        )
        # Of the same output: another run with other code.
        other = await submit_step(
            north, build_step_request("plain/a", run="run-b", code=sha256(b"other").hex())
        )
        of_other = await north.call_api(lambda client: client.start_output(StartRequest(other.intent, ASSET)))
        answer = await submit_step(north, build_step_request("plain/a"))
        for start in (foreign.start, of_other.start):
            form = actuation(answer.intent, start, b"a")
            assert await refused_actuation(north, form) == "start_unknown"


# Files and lineage


async def test_rejects_superseded_version_of_partner_asset(place: Path) -> None:
    """The writer is asked for what is newest: without a run, and in one, whose decision says which version is read."""
    async with two(place) as (north, south):
        first, second = await made_twice(north)
        old = reading(b"first", first)
        new = reading(b"second", second)
        said = await read(south, old)
        assert (said.admitted, said.causes[0].code) == (False, "lineage_of_another")
        assert "generation 1" in said.causes[0].message
        assert "the step expected generation 2" in said.causes[0].message
        assert (await read(south, new)).admitted
        answer = await submit_step(south, build_step_request("plain/from", ASSET))
        said = await read(south, dataclasses.replace(old, intent=answer.intent))
        assert (said.admitted, said.causes[0].code) == (False, "lineage_of_another")
        assert (await read(south, dataclasses.replace(new, intent=answer.intent))).admitted


@pytest.mark.quick
async def test_error_for_superseded_own_file_names_run_that_wrote_newer_version(place: Path) -> None:
    """Two programs make one asset in two folders, and somebody reads the older one."""
    async with two(place) as (north, _):
        first, _ = await made_twice(north)
        (cause,) = (await read(north, reading(b"first", first))).causes
        assert (cause.code, cause.parameters["found"]) == ("lineage_of_another", 1)
        assert (cause.parameters["generation"], cause.parameters["run"]) == (2, "run-2")
        older, _, newer = cause.message.partition(", but the step expected ")
        assert "generation 1 (created on 20" in older
        assert "by dagster run run-1, step plain/a" in older
        assert "by dagster run run-2, step plain/a), which is stored wherever that run writes" in newer


async def test_old_version_of_offline_writer_is_readable_until_newer_one_is_seen(place: Path) -> None:
    """Who has seen the newer one refuses the older. Who has not cannot know: it reads what is genuine."""
    homes = create_coalition(place, TWO)
    async with open_node_group() as here:
        north, south = [await here.start(homes[member]) for member in TWO]
        for house in (north, south):
            await house.wait_for_members(len(TWO))
            await publish_automation_credential(house)
        first = await materialize_output(
            north, await submit_step(north, build_step_request("plain/a", run="run-1")), b"first"
        )
        permitted = await submit_step(north, build_step_request("plain/a", run="run-2"))
        # It is made while nobody else is there to hear of it.
        await south.shut_down()
        second = await materialize_output(north, permitted, b"second")
        await north.shut_down()
        south = await here.start(homes[SOUTH])
        old = reading(b"first", first)
        new = reading(b"second", second)
        assert (await read(south, old)).admitted
        assert (await read(south, new)).admitted
        said = await read(south, old)
        assert (said.admitted, said.causes[0].code) == (False, "lineage_of_another")


async def test_rejects_genuine_file_from_other_partition(place: Path) -> None:
    async with two(place) as (north, south):
        sidecars = {name: await make_partition(north, name, name.encode()) for name in ("monday", "tuesday")}
        right = reading(b"monday", sidecars["monday"], partition="monday")
        assert (await read(south, right)).admitted
        said = await read(south, reading(b"tuesday", sidecars["tuesday"], partition="monday"))
        assert (said.admitted, said.causes[0].code) == (False, "lineage_of_another")
        assert said.causes[0].parameters["made_partition"] == "tuesday"


async def test_sidecar_cannot_vouch_for_other_asset_or_content(place: Path) -> None:
    """A sidecar of another asset or another run's version vouches for the bytes that it was made for alone."""
    async with two(place) as (north, south):
        mine = await materialize_output(
            north, await submit_step(north, build_step_request("plain/a")), b"mine"
        )
        other = await materialize_output(
            north, await submit_step(north, build_step_request("plain/b", run="run-b")), b"other"
        )
        # Bytes of a, with what vouches for b; and bytes of b under the name of a, with what vouches for b.
        assert (await read(south, reading(b"mine", other))).admitted  # a's own head vouches for it
        said = await read(south, reading(b"other", other))
        assert (said.admitted, said.causes[0].code) == (False, "lineage_of_another")
        said = await read(south, reading(b"other", mine))
        assert (said.admitted, said.causes[0].code) == (False, "content_changed")


# What people sign


async def with_person(north: InProcessNode, wish: CredentialOptions) -> SigningIdentity:
    path = north.home.path / f"{wish.subject.rpartition('/')[2]}.pem"
    create_key(path)
    credential, _ = sign_credential(
        create_signing_context(north.home), dataclasses.replace(wish, public=get_public_key_path(path))
    )
    await submit_record(north, credential)
    return create_signing_context(north.home).load_holder_identity(path, credential)


async def test_ticket_bound_to_run_is_refused_for_other_run(place: Path) -> None:
    async with two(place) as (north, _):
        wish = CredentialOptions("operator/ana", "person", ("data-steward",), assets=("**",))
        holder = await with_person(north, wish)

        def signed(for_run: str, assets: str) -> str:
            words = TicketOptions(run=for_run, job="study", assets=(assets,))
            return base64.b64encode(sign_launch_ticket(holder, words).to_bytes()).decode()

        async def run(name: str, output: str, ticket: str = signed("run-1", "plain/**")) -> StepResponse:
            return await submit_step(north, build_step_request(output, run=name, ticket=ticket))

        first = await run("run-1", "plain/a")
        assert first.outcome == "execute"
        # What the first one has been permitted and not begun is not for the second, either.
        for name, ticket in (("run-2", signed("run-1", "plain/**")), ("run-4", signed("run-4", "plain/b"))):
            same = await run(name, "plain/a", ticket)
            assert (same.outcome, same.intent != first.intent) == ("refuse", True)
        # Who has a ticket of its own for it may as well have that.
        assert (await run("run-3", "plain/a", signed("run-3", "plain/*"))).intent == first.intent
        second = await run("run-2", "plain/b")
        assert second.outcome == "refuse"
        assert [(c.code, c.parameters["bound"]) for c in second.causes] == [("ticket_bound", "run")]


async def test_ticket_without_run_id_is_valid_only_for_first_run(place: Path) -> None:
    """One that names no run is for the first that comes with it, whatever its id."""
    async with two(place) as (north, _):
        wish = CredentialOptions("operator/ana", "person", ("data-steward",), assets=("**",))
        holder = await with_person(north, wish)
        ticket = sign_launch_ticket(holder, TicketOptions(run="", job="study", assets=("plain/**",)))
        text = base64.b64encode(ticket.to_bytes()).decode()

        async def run(name: str, output: str) -> StepResponse:
            return await submit_step(north, build_step_request(output, run=name, ticket=text))

        first = await run("run-1", "plain/a")
        assert (first.outcome, (await run("run-1", "plain/b")).outcome) == ("execute", "execute")
        with pytest.raises(NotPermittedError) as caught:
            await run("run-2", "plain/c")
        assert caught.value.code == "ticket_used"


async def test_permit_started_by_one_run_is_refused_for_another(place: Path) -> None:
    async with two(place) as (north, _):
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
        again = await submit_step(north, build_step_request("plain/a", run="run-1"))
        assert again.intent == first.intent
        started = await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
        )
        assert started.attempt == 2


@pytest.mark.quick
async def test_run_cannot_start_under_permit_it_never_requested(place: Path) -> None:
    async with two(place) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        # Something else that the other run asked for is no claim, and neither is saying that it resumes the first.
        await submit_step(north, build_step_request("plain/b", run="run-2"))
        for resumes in ([], ["run-1"]):
            taking = StartRequest(first.intent, ASSET, run="run-2", resumes=resumes)
            with pytest.raises(NotPermittedError) as caught:
                await north.call_api(partial(NodeClient.start_output, form=taking))
            assert caught.value.code == "permit_of_another_run"
        started = await north.call_api(
            lambda client: client.start_output(StartRequest(first.intent, ASSET, run="run-1"))
        )
        assert started.attempt == 1


async def test_unstarted_permit_can_be_taken_over_by_identical_run(place: Path) -> None:
    async with two(place) as (north, _):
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
async def test_permit_with_legacy_code_digest_is_reused_for_same_code(place: Path) -> None:
    """They named all files of the evidence, with those that nothing uses."""
    whole = sha256(b"all files").hex()
    used = sha256(b"files that may run").hex()
    evidence = StepMeasurement("CPython 3.11.7", "linux-x86_64", sha256(b"installed").hex(), 1, whole, 3)
    async with two(place) as (north, _):
        first = await submit_step(
            north, build_step_request("plain/a", run="run-1", code=whole, context=evidence)
        )
        second = await submit_step(
            north, build_step_request("plain/a", run="run-2", code=used, context=evidence)
        )
        other = await submit_step(north, build_step_request("plain/a", run="run-3", code=used))
        assert (second.intent, other.intent != first.intent) == (first.intent, True)


@pytest.mark.quick
async def test_permit_is_not_reused_for_different_configuration(place: Path) -> None:
    async with two(place) as (north, _):

        async def asked(run: str, configuration: bytes) -> str:
            form = build_step_request("plain/a", run=run, configuration=configuration.hex())
            return (await submit_step(north, form)).intent

        first = await asked("run-1", sha256(b"a.csv"))
        assert await asked("run-2", sha256(b"b.csv")) != first
        assert await asked("run-3", sha256(b"a.csv")) == first


async def test_only_designated_continuation_run_can_continue_run(place: Path) -> None:
    async with two(place) as (north, _):
        first = await submit_step(north, build_step_request("plain/a", run="run-1"))
        child = compute_continuation_id("run-1")
        form = dataclasses.replace(build_step_request("plain/a", run=child), continues="run-1")
        assert (await submit_step(north, form)).intent == first.intent
        other = dataclasses.replace(build_step_request("plain/b", run=child), continues="run-1")
        made = await submit_step(north, other)
        body = (await north.call_api(lambda client: client.get_intent(made.intent), "reader"))["body"]
        assert body["run"]["run"] == "run-1"
        for run in ("run-2", "run-1"):
            with pytest.raises(NodeError) as caught:
                await submit_step(north, dataclasses.replace(form, run=run))
            assert caught.value.code == "form_invalid"


async def test_approval_does_not_apply_to_other_intent(place: Path) -> None:
    async with two(place) as (north, south):
        await materialize_released_asset(north)
        wish = CredentialOptions(
            "operator/dpo",
            "person",
            ("data-protection-officer",),
            actions=("approve",),
            assets=("*/pooled",),
        )
        officer = await with_person(south, wish)

        async def waits(run: str) -> StepResponse:
            form = build_step_request(
                "pooled", f"{NORTH}/released", run=run, purpose="survival_study", wait_s=UNTIL_SETTLED_S
            )
            return await submit_step(north, dataclasses.replace(form, code=sha256(run.encode()).hex()))

        shown = await waits("run-1")
        other = await waits("run-2")
        assert (shown.outcome, other.outcome) == ("defer", "defer")
        digest = bytes.fromhex(
            (await north.call_api(lambda client: client.get_record(shown.intent), "reader"))["header"][
                "body"
            ]["digest"]
        )
        # It names the other intent, and was shown the first one.
        body = Observation(salt=NO_SALT, claim="approval", shown=digest)
        replayed = officer.create_record(
            "observation", body, now(), subject=(bytes.fromhex(other.intent),), outcome="approved"
        )
        await submit_record(north, replayed)
        said = await north.call_api(lambda client: client.get_step(other.intent, 2.0))
        assert said.outcome == "defer"
        genuine = officer.create_record(
            "observation", body, now(), subject=(bytes.fromhex(shown.intent),), outcome="approved"
        )
        await submit_record(north, genuine)
        decided = await north.call_api(lambda client: client.get_step(shown.intent, 10.0))
        assert decided.outcome == "execute"
        said = await north.call_api(lambda client: client.get_step(other.intent, 1.0))
        assert said.outcome == "defer"
