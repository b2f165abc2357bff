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
        said = organization.run_command("node", "status", "--until", "all", "--within", "30")
        assert (said["reachable"], said["quorum"]) == (4, 3)
    for organization in (north, south, institute):
        organization.run_command(
            *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
            *("--class", "data-steward"),
        )
    south.run_command("owner-policy", "publish", "--consent", "*=standing:30")
    for organization in (north, south):
        answer = organization.submit_step("released")
        assert answer.outcome == "execute", answer
        organization.materialize_output(answer)

    # A deferral, explained, approved by a person's own key in another home, and gone on with.
    inputs = (f"{NORTH}/released", f"{SOUTH}/released")
    deferred = institute.submit_step("pooled", *inputs, wait_s=1.0)
    wait = PollTimer(30.0)
    while deferred.outcome != "defer":
        wait.pause(deferred)
        deferred = NodeClient.from_directory(institute.home).get_step(deferred.intent, 1.0)
    (waiting,) = institute.run_command("waiting")
    assert waiting["needs"][0]["parameters"] == {"class": "data-protection-officer"}
    explained = institute.run_command(
        *("intent", "explain", "--asset", "pooled", "--input", inputs[0], "--purpose", "study"), status=1
    )
    assert explained["outcome"] == "defer"
    assert [{need["code"] for need in lift} for lift in explained["lifts"]] == [{"approval"}]
    key, credential = an_officer(south)
    approved = south.run_command(
        "approve", deferred.intent, "--key", key, "--credential", credential[:16], "--yes"
    )
    assert approved["told"] == [INSTITUTE]
    decided = NodeClient.from_directory(institute.home).get_step(deferred.intent, 20.0)
    assert (decided.outcome, decided.intent) == ("execute", deferred.intent)
    institute.materialize_output(decided)
    shown = institute.run_command("decision", "show", deferred.intent)
    assert (shown["decision"], len(shown["votes"]) >= 3) == (decided.permit, True)

    a_stranger_verifies(institute, north.home / "roots.toml", inputs)

    # One member's process is killed: the others decide without its vote, except where it is a live owner.
    north.kill()
    answer = south.submit_step("plain/a")
    assert (answer.outcome, answer.votes[NORTH]) == ("execute", "silent")
    answer = until_named(institute, inputs[0])
    assert [(c.code, c.parameters) for c in answer.causes] == [("owner_silent", {"member": NORTH})]
    (waiting,) = institute.run_command("waiting")
    assert (waiting["intent"], waiting["goes_on_by_itself"]) == (answer.intent, True)

    # Asked to stop, a node stops, and its socket is gone.
    began = time.monotonic()
    assert south.kill(signal.SIGTERM) == 0
    assert time.monotonic() - began < EXIT_TIMEOUT_S
    assert not (south.home / "node.sock").exists()
    said = run_comity("node", "status", "--home", south.home, "--json", status=3).json
    assert said["error"]["code"] == "node_not_running"
    for organization in coalition.values():
        assert "Traceback" not in organization.log.read_text()


def an_officer(organization: OrganizationProcess) -> tuple[Path, str]:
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


def a_stranger_verifies(institute: OrganizationProcess, roots: Path, inputs: tuple[str, ...]) -> None:
    bundle = institute.home.parent / "pooled.bundle"
    institute.run_command("lineage", "export", "pooled", "--out", bundle)
    report = run_comity("verify", bundle, "--roots", roots, "--json").json
    assert (report["level"], report["kinds"]["actuation"]) == ("re-judged", 3)
    lineage = institute.run_command("lineage", "show", "pooled")
    assert {each["asset"] for each in lineage["actuations"]} == {*inputs, f"{INSTITUTE}/pooled"}


def until_named(institute: OrganizationProcess, name: str) -> StepResponse:
    """Wait until the votes of those who are up are in and only the live owner's is missing."""
    deadline = time.monotonic() + 30
    answer = institute.submit_step("plain/b", name, wait_s=8.0)
    while not answer.causes or answer.causes[0].code != "owner_silent":
        assert time.monotonic() < deadline, answer
        answer = NodeClient.from_directory(institute.home).get_step(answer.intent, 2.0)
    return answer
