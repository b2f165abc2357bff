"""Tests four organizations end to end: one process each, connected over libp2p, and set up and driven by the CLI."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from comity.node.client import (
    NodeClient,
    StepResponse,
)
from comity.node.node_dir.keystore import get_public_key_path
from command_line import run_comity
from memory_coalition import INSTITUTE, NORTH, SOUTH
from organizations import EXIT_TIMEOUT_S, OrganizationProcess, run_organizations
from waiting import PollTimer

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("processes")]


@pytest.fixture(params=[True, False], ids=["gossip", "no-gossip"])
def coalition(request: pytest.FixtureRequest) -> Iterator[dict[str, OrganizationProcess]]:
    """Four organizations with their nodes running: nothing depends on gossip."""
    with run_organizations(gossip=request.param) as members:
        yield members


def test_four_node_processes_decide_steps_together(coalition: dict[str, OrganizationProcess]) -> None:
    north, south, institute = (coalition[member] for member in (NORTH, SOUTH, INSTITUTE))
    for organization in coalition.values():
        node_status = organization.run_command("node", "status", "--until", "all", "--within", "30")
        assert (node_status["reachable"], node_status["quorum"]) == (4, 3)
    for organization in (north, south, institute):
        organization.run_command(
            *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
            *("--class", "data-steward"),
        )
    south.run_command("owner-policy", "publish", "--consent", "*=standing:30")
    for organization in (north, south):
        response = organization.submit_step("released")
        assert response.outcome == "execute", response
        organization.materialize_output(response)

    # A deferral, explained, approved by a person's own key in another home, and gone on with.
    inputs = (f"{NORTH}/released", f"{SOUTH}/released")
    deferred_response = institute.submit_step("pooled", *inputs, wait_s=1.0)
    wait = PollTimer(30.0)
    while deferred_response.outcome != "defer":
        wait.pause(deferred_response)
        deferred_response = NodeClient.from_directory(institute.home).get_step(deferred_response.intent, 1.0)
    (waiting,) = institute.run_command("waiting")
    assert waiting["needs"][0]["parameters"] == {"class": "data-protection-officer"}
    explanation = institute.run_command(
        *("intent", "explain", "--asset", "pooled", "--input", inputs[0], "--purpose", "study"), status=1
    )
    assert explanation["outcome"] == "defer"
    assert [{need["code"] for need in lift} for lift in explanation["lifts"]] == [{"approval"}]
    key, credential = create_officer(south)
    approved = south.run_command(
        "approve", deferred_response.intent, "--key", key, "--credential", credential[:16], "--yes"
    )
    assert approved["told"] == [INSTITUTE]
    decided = NodeClient.from_directory(institute.home).get_step(deferred_response.intent, 20.0)
    assert (decided.outcome, decided.intent) == ("execute", deferred_response.intent)
    institute.materialize_output(decided)
    decision = institute.run_command("decision", "show", deferred_response.intent)
    assert (decision["decision"], len(decision["votes"]) >= 3) == (decided.permit, True)

    assert_verifies_offline(institute, north.home / "roots.toml", inputs)

    # One member's process is killed: the others decide without its vote, except where it is a live owner.
    north.kill()
    response = south.submit_step("plain/a")
    assert (response.outcome, response.votes[NORTH]) == ("execute", "silent")
    response = wait_for_missing_owner(institute, inputs[0])
    assert [(c.code, c.parameters) for c in response.causes] == [("owner_silent", {"member": NORTH})]
    (waiting,) = institute.run_command("waiting")
    assert (waiting["intent"], waiting["goes_on_by_itself"]) == (response.intent, True)

    # Asked to stop, a node stops, and its socket is gone.
    start_time = time.monotonic()
    assert south.kill(signal.SIGTERM) == 0
    assert time.monotonic() - start_time < EXIT_TIMEOUT_S
    assert not (south.home / "node.sock").exists()
    node_status = run_comity("node", "status", "--home", south.home, "--json", status=3).json
    assert node_status["error"]["code"] == "node_not_running"
    for organization in coalition.values():
        assert "Traceback" not in organization.log.read_text()


def create_officer(organization: OrganizationProcess) -> tuple[Path, str]:
    """The key of somebody who may approve, and the credential for it."""
    key = organization.home.parent / "officer.pem"
    run_comity("key", "new", key)
    issued = organization.run_command(
        *(
            "credential",
            "issue",
            "--subject",
            "operator/dpo1",
            "--kind",
            "person",
            "--public",
            get_public_key_path(key),
        ),
        *("--class", "data-protection-officer", "--action", "approve", "--asset", "*/pooled"),
    )
    return key, issued["credential"]


def assert_verifies_offline(institute: OrganizationProcess, roots: Path, inputs: tuple[str, ...]) -> None:
    bundle = institute.home.parent / "pooled.bundle"
    institute.run_command("lineage", "export", "pooled", "--out", bundle)
    report = run_comity("verify", bundle, "--roots", roots, "--json").json
    assert (report["level"], report["kinds"]["actuation"]) == ("re-judged", 3)
    lineage = institute.run_command("lineage", "show", "pooled")
    assert {version["asset"] for version in lineage["actuations"]} == {*inputs, f"{INSTITUTE}/pooled"}


def wait_for_missing_owner(institute: OrganizationProcess, name: str) -> StepResponse:
    """Wait until the votes of those who are up are in and only the live owner's is missing."""
    deadline = time.monotonic() + 30
    response = institute.submit_step("plain/b", name, wait_s=8.0)
    while not response.causes or response.causes[0].code != "owner_silent":
        assert time.monotonic() < deadline, response
        response = NodeClient.from_directory(institute.home).get_step(response.intent, 2.0)
    return response
