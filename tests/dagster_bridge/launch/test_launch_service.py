"""Tests the launch gate with Dagster's real webserver and daemon, a real node, and an agent that has its own key."""

from __future__ import annotations

import base64
import dataclasses
import json
import textwrap
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import publish_automation_credential, submit_record
from comity.node.launching.dagster_webserver import TICKET_TAG
from comity.node.launching.ticket_tags import read_ticket_from_tags
from comity.node.node_dir.keystore import create_key, get_public_key_path
from comity.node.signing.approvals_and_tickets import TicketOptions, sign_launch_ticket
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.errors import ConfigError
from comity_process import PIPE, ComityProcess
from dagster_service import DagsterDeployment, run_dagster_deployment
from in_process_nodes import (
    InProcessNode,
    NodeGroup,
    build_clean_environment,
    create_coalition,
    create_signing_context,
    open_node_group,
)
from memory_coalition import NORTH, RULES, build_policy_body

TICKETED = """
@id("asked-for") @mode("defer") @reason("nobody_asked") @needs("launch_ticket(subject=agent)")
forbid(principal, action == Action::"materialize", resource in DataClass::"aggregate")
unless { context.ticket };
"""

DEFINITIONS = """
import dagster as dg
from comity.dagster_bridge import govern

@dg.asset(key=["plain", "a"])
def a() -> None: ...

@dg.asset(key=["forbidden", "x"])
def x() -> None: ...

@dg.asset
def pooled() -> None: ...

@dg.asset
def survival() -> None: ...

@dg.schedule(job=dg.define_asset_job("ticking", selection=["forbidden/x"]), cron_schedule="* * * * *",
             default_status=dg.DefaultScheduleStatus.STOPPED)
def every_minute(): return {}

# A step in a process of its own costs what its run costs: one job has that, as Dagster does by default.
apart = dg.define_asset_job("apart", selection="plain/a", executor_def=dg.multiprocess_executor)

defs = govern(
    dg.Definitions(
        assets=[a, x, pooled, survival], jobs=[apart], schedules=[every_minute], executor=dg.in_process_executor
    ),
    home="HOME", unbound_writes="allow", code_root="ROOT",
)
"""

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("dagster_service")]


@asynccontextmanager
async def serving(
    place: Path, tmp_path: Path
) -> AsyncGenerator[tuple[InProcessNode, DagsterDeployment, NodeGroup]]:
    homes = create_coalition(place, (NORTH,), policy=build_policy_body(RULES + TICKETED))
    file = tmp_path / "definitions.py"
    text = textwrap.dedent(DEFINITIONS).replace("HOME", str(homes[NORTH].path)).replace("ROOT", str(tmp_path))
    file.write_text(text)
    async with open_node_group() as here:
        house = await here.start(homes[NORTH])
        await publish_automation_credential(house)
        stack = run_dagster_deployment(tmp_path / "dagster", file, homes[NORTH].path)
        made = await trio.to_thread.run_sync(stack.__enter__)
        try:
            yield house, made, here
        finally:
            await trio.to_thread.run_sync(stack.__exit__, None, None, None)


async def apart(function: Any, *args: Any, **kwargs: Any) -> Any:
    return await trio.to_thread.run_sync(partial(function, *args, **kwargs))


async def test_webserver_and_daemon_launch_only_permitted_runs(place: Path, tmp_path: Path) -> None:
    """One service for all: its four programs, and not what they do, take the time."""
    async with serving(place, tmp_path) as (house, dagster, here):
        await runs_are_permitted_and_refused(house, dagster)
        await an_agent_launches_by_graphql_with_its_own_key_and_once(house, dagster)
        await a_run_is_narrowed(dagster)
        await a_run_is_held_over_restarts_of_daemon_and_node_and_released(house, dagster, here)


async def runs_are_permitted_and_refused(house: InProcessNode, dagster: DagsterDeployment) -> None:
    good = await apart(dagster.launch, job="apart")
    bad = await apart(dagster.launch, "forbidden/x")
    await apart(dagster.wait_for_run, good, "SUCCESS", outcome="execute", launch="handed")
    await apart(dagster.wait_for_run, bad, "FAILURE", outcome="refuse", reason="forbidden_class")
    (event,) = await apart(dagster.list_bridge_events, bad)
    assert "comity/table" in event["metadata"]
    assert "comity/votes" in event["metadata"]
    # One decision for each step: the launch has asked for what the step has used.
    intents = await house.call_api(lambda client: client.list_intents(), "reader")
    assert [sum(each["run"] == run for each in intents) for run in (good, bad)] == [1, 1]


async def a_run_is_narrowed(dagster: DagsterDeployment) -> None:
    both = await apart(dagster.launch, "plain/a", "forbidden/x")
    state = await apart(dagster.wait_for_run, both, "CANCELED", outcome="restrict")
    child = state.tags["comity/narrowed_to"]
    await apart(dagster.wait_for_run, child, "SUCCESS", continues=both)


async def a_run_is_held_over_restarts_of_daemon_and_node_and_released(
    house: InProcessNode, dagster: DagsterDeployment, here: NodeGroup
) -> None:
    held = await apart(dagster.launch, "pooled")
    state = await apart(dagster.wait_for_run, held, "QUEUED", hold="held")
    assert "data-protection-officer" in state.tags["comity/needs"]
    await apart(dagster.stop_process, "daemon", kill=True)
    await house.shut_down()
    await apart(dagster.start_process, "daemon")
    other = await apart(dagster.launch, "plain/a")
    # The node is down, and it may govern it.
    await apart(dagster.wait_for_run, other, "QUEUED", hold="held", reason="node_not_running")
    back = await here.start(house.home)
    await apart(dagster.wait_for_run, other, "SUCCESS", hold="released")
    assert (await apart(dagster.web.get_run_state, held)).status == "QUEUED"
    await approve(back, state.tags["comity/intent"])
    await apart(dagster.wait_for_run, held, "SUCCESS", hold="released")
    events = await apart(dagster.list_bridge_events, held)
    assert [event["message"].partition("] ")[2] for event in events] == ["Comity: The run is permitted."]


async def an_agent_launches_by_graphql_with_its_own_key_and_once(
    house: InProcessNode, dagster: DagsterDeployment
) -> None:
    # A click, a schedule or a sensor asks for nobody: policy wants somebody's ticket.
    clicked = await apart(dagster.launch, "survival")
    await apart(dagster.wait_for_run, clicked, "QUEUED", hold="held", reason="nobody_asked")
    # The person who has clicked puts their name to the run, as on the page.
    clicker = await person(
        house, CredentialOptions("operator/clicks", "person", ("data-steward",), assets=("survival",))
    )
    ticket = sign_launch_ticket(clicker, TicketOptions(clicked, "__ASSET_JOB", ("survival",)))
    await submit_record(house, ticket)
    state = await apart(dagster.wait_for_run, clicked, "SUCCESS", hold="released", outcome="execute")
    assert read_ticket_from_tags(state.tags) == base64.b64encode(ticket.to_bytes()).decode()
    told = (await house.call_api(lambda client: client.get_explanation(clicked), "reader"))["intents"]
    made = [each["intent"]["requester"] for each in told if each["work"]]
    assert made == [f"spiffe://{NORTH}/operator/clicks"]
    place = await apart(dagster.web.find, "__ASSET_JOB")
    with pytest.raises(ConfigError, match="not partitioned: survival"):
        await apart(dagster.web.require_partition, place, "mon", ["survival"])
    launched = await launched_by_agent(house, dagster, "--wait", "100")
    assert (launched["status"], launched["tags"]["comity/outcome"]) == ("SUCCESS", "execute")
    state = await apart(dagster.web.get_run_state, launched["run"])
    tags = {TICKET_TAG: state.tags[TICKET_TAG]}
    # Whoever sees the ticket in the tags launches nothing with it.
    again = await apart(dagster.launch, "survival", tags=tags)
    await apart(dagster.wait_for_run, again, "FAILURE", outcome="refuse", reason="ticket_used")
    (event,) = await apart(dagster.list_bridge_events, again)
    (refusal,) = (await house.call_api(lambda client: client.get_explanation(again), "reader"))["refused"]
    for text in (event["message"], refusal["message"]):
        assert "Start a new run with `comity launch`, or remove the comity/ticket tag" in text
    other = await apart(dagster.launch, "plain/a", tags=tags)
    await apart(dagster.wait_for_run, other, "FAILURE", outcome="refuse")
    lineage = await house.call_api(lambda client: client.get_explanation(f"{NORTH}/survival"), "reader")
    assert lineage


async def person(house: InProcessNode, wish: CredentialOptions) -> Any:
    path = house.home.path / f"{wish.subject.rpartition('/')[2]}.pem"
    create_key(path)
    credential, _ = sign_credential(
        create_signing_context(house.home), dataclasses.replace(wish, public=get_public_key_path(path))
    )
    await submit_record(house, credential)
    return create_signing_context(house.home).load_holder_identity(path, credential)


async def launched_by_agent(house: InProcessNode, dagster: DagsterDeployment, *more: str) -> Any:
    """`comity launch`, with no more than the agent's key, its credential as a file, and the webserver's address."""
    wish = CredentialOptions("operator/agent", "person", ("data-steward",), assets=("survival",))
    holder = await person(house, wish)
    record = (await house.call_api(lambda client: client.get_record(holder.authority.hex()), "reader"))[
        "record"
    ]
    credential = house.home.path / "agent.credential"
    credential.write_bytes(base64.b64decode(record))
    words = ["launch", "__ASSET_JOB", "--select", "survival", "--key", str(house.home.path / "agent.pem")]
    words += ["--credential", str(credential), "--url", dagster.web.url, "--json", *more]
    run = await apart(ComityProcess, words, build_clean_environment(), stdout=PIPE, stderr=PIPE)
    said, complaints = await apart(run.communicate)
    assert run.returncode == 0, complaints
    return json.loads(said)


async def approve(house: InProcessNode, intent: str) -> None:
    from comity.node.signing.approvals_and_tickets import sign_approval
    from comity.protocol.serialization.envelope import decode_record

    wish = CredentialOptions(
        "operator/dpo", "person", ("data-protection-officer",), actions=("approve",), assets=("**",)
    )
    officer = await person(house, wish)
    record = (await house.call_api(lambda client: client.get_record(intent), "reader"))["record"]
    await submit_record(house, sign_approval(officer, decode_record(base64.b64decode(record)), hours=1))
