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
async def run_services(
    directory: Path, tmp_path: Path
) -> AsyncGenerator[tuple[InProcessNode, DagsterDeployment, NodeGroup]]:
    node_dirs = create_coalition(directory, (NORTH,), policy=build_policy_body(RULES + TICKETED))
    file = tmp_path / "definitions.py"
    text = (
        textwrap.dedent(DEFINITIONS)
        .replace("HOME", str(node_dirs[NORTH].path))
        .replace("ROOT", str(tmp_path))
    )
    file.write_text(text)
    async with open_node_group() as node_group:
        node = await node_group.start(node_dirs[NORTH])
        await publish_automation_credential(node)
        stack = run_dagster_deployment(tmp_path / "dagster", file, node_dirs[NORTH].path)
        deployment = await trio.to_thread.run_sync(stack.__enter__)
        try:
            yield node, deployment, node_group
        finally:
            await trio.to_thread.run_sync(stack.__exit__, None, None, None)


async def run_in_thread(function: Any, *args: Any, **kwargs: Any) -> Any:
    return await trio.to_thread.run_sync(partial(function, *args, **kwargs))


async def test_webserver_and_daemon_launch_only_permitted_runs(temp_dir: Path, tmp_path: Path) -> None:
    """One service for all: its four programs, and not what they do, take the time."""
    async with run_services(temp_dir, tmp_path) as (node, dagster, node_group):
        await assert_runs_are_permitted_and_refused(node, dagster)
        await assert_agent_launches_once_with_own_key(node, dagster)
        await assert_run_is_narrowed(dagster)
        await assert_hold_survives_restarts(node, dagster, node_group)


async def assert_runs_are_permitted_and_refused(node: InProcessNode, dagster: DagsterDeployment) -> None:
    permitted_run = await run_in_thread(dagster.launch, job="apart")
    refused_run = await run_in_thread(dagster.launch, "forbidden/x")
    await run_in_thread(dagster.wait_for_run, permitted_run, "SUCCESS", outcome="execute", launch="handed")
    await run_in_thread(
        dagster.wait_for_run, refused_run, "FAILURE", outcome="refuse", reason="forbidden_class"
    )
    (event,) = await run_in_thread(dagster.list_bridge_events, refused_run)
    assert "comity/table" in event["metadata"]
    assert "comity/votes" in event["metadata"]
    # One decision for each step: the launch has asked for what the step has used.
    intents = await node.call_api(lambda client: client.list_intents(), "reader")
    assert [sum(intent["run"] == run for intent in intents) for run in (permitted_run, refused_run)] == [1, 1]


async def assert_run_is_narrowed(dagster: DagsterDeployment) -> None:
    mixed_run = await run_in_thread(dagster.launch, "plain/a", "forbidden/x")
    state = await run_in_thread(dagster.wait_for_run, mixed_run, "CANCELED", outcome="restrict")
    child = state.tags["comity/narrowed_to"]
    await run_in_thread(dagster.wait_for_run, child, "SUCCESS", continues=mixed_run)


async def assert_hold_survives_restarts(
    node: InProcessNode, dagster: DagsterDeployment, node_group: NodeGroup
) -> None:
    held_run = await run_in_thread(dagster.launch, "pooled")
    state = await run_in_thread(dagster.wait_for_run, held_run, "QUEUED", hold="held")
    assert "data-protection-officer" in state.tags["comity/needs"]
    await run_in_thread(dagster.stop_process, "daemon", kill=True)
    await node.shut_down()
    await run_in_thread(dagster.start_process, "daemon")
    other = await run_in_thread(dagster.launch, "plain/a")
    # The node is down, and it may govern it.
    await run_in_thread(dagster.wait_for_run, other, "QUEUED", hold="held", reason="node_not_running")
    restarted_node = await node_group.start(node.home)
    await run_in_thread(dagster.wait_for_run, other, "SUCCESS", hold="released")
    assert (await run_in_thread(dagster.web.get_run_state, held_run)).status == "QUEUED"
    await approve(restarted_node, state.tags["comity/intent"])
    await run_in_thread(dagster.wait_for_run, held_run, "SUCCESS", hold="released")
    events = await run_in_thread(dagster.list_bridge_events, held_run)
    assert [event["message"].partition("] ")[2] for event in events] == ["Comity: The run is permitted."]


async def assert_agent_launches_once_with_own_key(node: InProcessNode, dagster: DagsterDeployment) -> None:
    # A click, a schedule or a sensor asks for nobody: policy wants somebody's ticket.
    ui_run = await run_in_thread(dagster.launch, "survival")
    await run_in_thread(dagster.wait_for_run, ui_run, "QUEUED", hold="held", reason="nobody_asked")
    # The person who has clicked puts their name to the run, as on the page.
    ui_user = await create_person(
        node, CredentialOptions("operator/clicks", "person", ("data-steward",), assets=("survival",))
    )
    ticket = sign_launch_ticket(ui_user, TicketOptions(ui_run, "__ASSET_JOB", ("survival",)))
    await submit_record(node, ticket)
    state = await run_in_thread(dagster.wait_for_run, ui_run, "SUCCESS", hold="released", outcome="execute")
    assert read_ticket_from_tags(state.tags) == base64.b64encode(ticket.to_bytes()).decode()
    explanations = (await node.call_api(lambda client: client.get_explanation(ui_run), "reader"))["intents"]
    requesters = [entry["intent"]["requester"] for entry in explanations if entry["work"]]
    assert requesters == [f"spiffe://{NORTH}/operator/clicks"]
    job_location = await run_in_thread(dagster.web.find, "__ASSET_JOB")
    with pytest.raises(ConfigError, match="not partitioned: survival"):
        await run_in_thread(dagster.web.require_partition, job_location, "mon", ["survival"])
    launch_result = await launch_as_agent(node, dagster, "--wait", "100")
    assert (launch_result["status"], launch_result["tags"]["comity/outcome"]) == ("SUCCESS", "execute")
    state = await run_in_thread(dagster.web.get_run_state, launch_result["run"])
    tags = {TICKET_TAG: state.tags[TICKET_TAG]}
    # Whoever sees the ticket in the tags launches nothing with it.
    replayed_run = await run_in_thread(dagster.launch, "survival", tags=tags)
    await run_in_thread(dagster.wait_for_run, replayed_run, "FAILURE", outcome="refuse", reason="ticket_used")
    (event,) = await run_in_thread(dagster.list_bridge_events, replayed_run)
    (refusal,) = (await node.call_api(lambda client: client.get_explanation(replayed_run), "reader"))[
        "refused"
    ]
    for text in (event["message"], refusal["message"]):
        assert "Start a new run with `comity launch`, or remove the comity/ticket tag" in text
    other = await run_in_thread(dagster.launch, "plain/a", tags=tags)
    await run_in_thread(dagster.wait_for_run, other, "FAILURE", outcome="refuse")
    lineage = await node.call_api(lambda client: client.get_explanation(f"{NORTH}/survival"), "reader")
    assert lineage


async def create_person(node: InProcessNode, credential_options: CredentialOptions) -> Any:
    path = node.home.path / f"{credential_options.subject.rpartition('/')[2]}.pem"
    create_key(path)
    credential, _ = sign_credential(
        create_signing_context(node.home),
        dataclasses.replace(credential_options, public=get_public_key_path(path)),
    )
    await submit_record(node, credential)
    return create_signing_context(node.home).load_holder_identity(path, credential)


async def launch_as_agent(node: InProcessNode, dagster: DagsterDeployment, *more: str) -> Any:
    """`comity launch`, with no more than the agent's key, its credential as a file, and the webserver's address."""
    credential_options = CredentialOptions(
        "operator/agent", "person", ("data-steward",), assets=("survival",)
    )
    holder = await create_person(node, credential_options)
    record = (await node.call_api(lambda client: client.get_record(holder.authority.hex()), "reader"))[
        "record"
    ]
    credential = node.home.path / "agent.credential"
    credential.write_bytes(base64.b64decode(record))
    arguments = ["launch", "__ASSET_JOB", "--select", "survival", "--key", str(node.home.path / "agent.pem")]
    arguments += ["--credential", str(credential), "--url", dagster.web.url, "--json", *more]
    run = await run_in_thread(ComityProcess, arguments, build_clean_environment(), stdout=PIPE, stderr=PIPE)
    output, errors = await run_in_thread(run.communicate)
    assert run.returncode == 0, errors
    return json.loads(output)


async def approve(node: InProcessNode, intent: str) -> None:
    from comity.node.signing.approvals_and_tickets import sign_approval
    from comity.protocol.serialization.envelope import decode_record

    credential_options = CredentialOptions(
        "operator/dpo", "person", ("data-protection-officer",), actions=("approve",), assets=("**",)
    )
    officer = await create_person(node, credential_options)
    record = (await node.call_api(lambda client: client.get_record(intent), "reader"))["record"]
    await submit_record(node, sign_approval(officer, decode_record(base64.b64decode(record)), hours=1))
