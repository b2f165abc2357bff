"""Tests that everything `comity dev` creates belongs to the `preview/dev` environment and can't reach production."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager

import pytest
import trio

from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from comity.node.client import NotPermittedError, ReadRequest, StepResponse
from comity.node.dev import coalition_setup as dev_founding
from comity.node.dev import folder as dev
from comity.node.dev.folder import REALM, WRONG_ENVIRONMENT_REASON, DevFolder
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from in_process_nodes import InProcessNode, create_short_temp_dir, open_node_group

pytestmark = pytest.mark.slow_file

HELLO = "first.dev.test/hello"
TARGET_ASSET = "first.dev.test/wanted"


@pytest.fixture
def folder() -> Iterator[DevFolder]:
    with create_short_temp_dir() as directory:
        yield DevFolder(directory / "dev", kept=True)


@asynccontextmanager
async def run_dev_nodes(folder: DevFolder) -> AsyncGenerator[list[InProcessNode]]:
    """The coalition as the product founds it, its nodes in this process."""
    await trio.to_thread.run_sync(dev_founding.create_dev_coalition, folder)
    async with open_node_group() as node_group:
        nodes = [await node_group.start(member.home) for member in folder.members]
        for node in nodes:
            await node.wait_for_status(lambda status: status["reachable"] == 3)
        for node in nodes:
            await node.wait_for_status(lambda status: status["votes"] and status["governance_complete"])
        yield nodes


async def make_hello(folder: DevFolder) -> StepResponse:
    return await trio.to_thread.run_sync(dev_founding.materialize_first_asset, folder)


async def submit_in_production(node: InProcessNode, *inputs: str) -> StepResponse:
    """What a member gets that gives its automation a credential for production, which nobody can keep it from."""
    await publish_automation_credential(node, realms=(PRODUCTION,))
    response = await submit_step(node, build_step_request("wanted", *inputs, purpose="dev"))
    details = await node.call_api(lambda client: client.get_intent(response.intent), "reader")
    assert details["realm"] == PRODUCTION
    return response


def get_cause_codes(response: StepResponse) -> set[str]:
    return {cause.code for cause in response.causes}


async def test_dev_records_and_credentials_belong_to_preview(folder: DevFolder) -> None:
    async with run_dev_nodes(folder) as (first, *_):
        response = await make_hello(folder)
        assert (response.outcome, set(response.votes.values())) == ("execute", {"execute"})
        assert len(response.votes) == 3
        details = await first.call_api(lambda client: client.get_intent(response.intent), "reader")
        assert details["realm"] == REALM
        (version,) = (await first.call_api(lambda client: client.get_lineage("hello"), "reader"))[
            "actuations"
        ]
        record = await first.call_api(lambda client: client.get_record(version["actuation"]), "reader")
        assert record["header"]["realm"] == REALM
        for row in await first.call_api(lambda client: client.list_credentials(), "reader"):
            assert row["realms"] == [REALM]


async def test_production_step_is_refused_even_with_production_credential(folder: DevFolder) -> None:
    async with run_dev_nodes(folder) as (first, *_):
        response = await submit_in_production(first)
        assert (response.outcome, get_cause_codes(response)) == ("refuse", {WRONG_ENVIRONMENT_REASON})
        # Every member refuses it by itself, the asking one too.
        assert list(response.votes.values()) == ["refuse"] * 3


async def test_production_cannot_read_dev_versions(
    folder: DevFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where nobody's rules say so."""
    for name in ("RULES", "OWNER_RULES"):
        monkeypatch.setattr(dev_founding, name, dev.RULES.partition('@id("preview-only")')[0])
    async with run_dev_nodes(folder) as (first, second, _):
        await make_hello(folder)
        assert (
            await submit_step(second, build_step_request("wanted", HELLO, purpose="dev"))
        ).outcome == "execute"
        for node in (first, second):
            with pytest.raises(NotPermittedError, match="no materialization record"):
                await submit_in_production(node, HELLO)
        with pytest.raises(NotPermittedError, match="only in a preview"):
            await submit_step(first, build_step_request("wanted", HELLO, purpose="dev"))


async def test_other_coalition_rejects_dev_version(folder: DevFolder) -> None:
    content = b"content"

    def build_read_request(sidecar: str) -> ReadRequest:
        return ReadRequest("", TARGET_ASSET, sha256(content).hex(), len(content), sidecar=sidecar)

    async with run_dev_nodes(folder) as (first, second, _):
        sidecar = await materialize_output(
            first, await submit_step(first, build_step_request("wanted", purpose="dev")), content
        )
        assert (
            await second.call_api(lambda client: client.verify_input(build_read_request(sidecar)))
        ).admitted
    with create_short_temp_dir() as directory:
        async with run_solo_node(directory) as outside_node:
            response = await outside_node.call_api(
                lambda client: client.verify_input(build_read_request(sidecar))
            )
            assert not response.admitted
            rows = await outside_node.call_api(lambda client: client.list_partner_assets())
            assert rows == []


@pytest.mark.quick
def test_dev_members_use_reserved_test_domains(folder: DevFolder) -> None:
    assert [member.member for member in folder.members] == [
        "first.dev.test",
        "second.dev.test",
        "third.dev.test",
    ]
