"""Members that run a release and members that run this one decide together, and upgrade one by one."""

from __future__ import annotations

import dataclasses
import json
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import SigningKey
from comity.attestation.bundles.engine import compute_engine_id, compute_vectors_digest
from comity.attestation.logs.origins import build_log_origin
from comity.node.client import (
    ADDITIONAL_PARTITIONS_MAX,
    InputSpec,
    MaterializationRequest,
    NodeClient,
    NodeError,
    OutputSpec,
    StartRequest,
    StepRequest,
)
from comity.node.client.audit_client import AuditClient
from comity.node.client.subject_index import SubjectSet
from comity.node.clock import SystemClock
from comity.node.core.cosigning import handle_cosign_request, list_log_fork_proofs
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.startup import build_core, read_node_directory
from comity.node.store.queries import Store
from comity.protocol.editions import EDITION_LIMITS, Edition
from command_line import run_comity
from in_process_nodes import build_clean_environment
from memory_coalition import FOUR_MEMBERS
from older_stores import execute_sql
from organizations import CONTEXT, DIGEST, OrganizationProcess, run_organizations
from study_coalitions import BASE, build_policy_toml
from witness_simulation import build_cosign_request, build_log_leaves

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
FIRST = "b058463"
SECOND = "9728908"
THIRD = "19b90f8f"
FOURTH = "d07f2370"
FIFTH = "8a8ae316"
SIXTH = "ff3d8104"
SEVENTH = "a5fcb494"
EIGHTH = "50a9b657"
NINTH = "fd322400"


@pytest.fixture(params=[FIRST])
def released_source(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    """The source of a release, from the history of this repository."""
    archive_result = subprocess.run(
        ["git", "archive", request.param], cwd=ROOT, capture_output=True, check=False
    )
    if archive_result.returncode:
        pytest.skip(f"the history has no {request.param}")
    folder = tmp_path_factory.mktemp("released")
    subprocess.run(["tar", "-x", "-C", folder], input=archive_result.stdout, check=True)
    return folder / "src"


class ReleasedOrganization(OrganizationProcess):
    """A member whose node is that of the release."""

    source: Path

    def start(self) -> None:
        arguments = ["node", "start", "--json", "--home", str(self.home), "--log-file", str(self.log)]
        self.process = subprocess.Popen(
            [sys.executable, "-P", "-m", "comity.node.cli", *arguments],
            stdout=subprocess.PIPE,
            text=True,
            env=build_clean_environment(PYTHONPATH=str(self.source)),
            start_new_session=True,
        )


def build_large_request(count: int, run: str) -> StepRequest:
    """A step that makes many assets."""
    outputs = [OutputSpec(f"plain/{n}", media_type="text/csv") for n in range(count)]
    return StepRequest(
        "dagster",
        run,
        "many",
        "study",
        DIGEST,
        outputs=outputs,
        purpose="study",
        context=CONTEXT,
        wait_s=10.0,
    )


def make_partitions(client: NodeClient, keys: list[str]) -> None:
    """Make partitions of one asset in one step."""
    outputs = [OutputSpec("plain/days", key, media_type="text/csv") for key in keys]
    response = client.submit_step(dataclasses.replace(build_large_request(0, keys[0]), outputs=outputs))
    assert response.outcome == "execute", response
    asset = response.outputs[0].asset
    while keys:
        first, *other_keys = keys[:ADDITIONAL_PARTITIONS_MAX]
        start_response = client.start(StartRequest(response.intent, asset, first, also=other_keys))
        starts = [start_response.start, *(start.start for start in start_response.also)]
        request, *others = [
            MaterializationRequest(response.intent, start, asset, DIGEST, 1, "text/csv", key)
            for start, key in zip(starts, keys, strict=False)
        ]
        materialization = client.actuate(dataclasses.replace(request, also=others))
        keys = keys[1 + len(materialization.also) :]


def make_from_partitions(organization: OrganizationProcess, count: int) -> None:
    """Make an asset from so many partitions of another one. `pytest -rP` shows what it takes."""
    client = NodeClient.of_home(organization.home, timeout_s=60)
    keys = [f"day-{number}" for number in range(count)]
    started_at = time.monotonic()
    for position in range(0, count, 500):
        make_partitions(client, keys[position : position + 500])
    read = [InputSpec("plain/days", key) for key in keys]
    for run in ("first", "second"):
        submitted_at = time.monotonic()
        outputs = [OutputSpec(f"plain/{run}", media_type="text/csv")]
        request = dataclasses.replace(build_large_request(0, run), outputs=outputs, inputs=read, wait_s=300)
        response = client.submit_step(request)
        assert response.outcome == "execute", response
        decided_at = time.monotonic()
        organization.materialize_output(response)
        timing = (
            f"decided in {decided_at - submitted_at:.1f} s, recorded in {time.monotonic() - decided_at:.1f} s"
        )
        sys.stdout.write(f"{run} asset from {count} partitions: {timing}\n")
    sys.stdout.write(f"all: {time.monotonic() - started_at:.1f} s\n")


def read_an_indexed_version(new: OrganizationProcess, old: OrganizationProcess) -> None:
    """The release takes a record that names an index of subjects as an input, and judges the new node's votes alike."""
    new.materialize_output(new.submit_step("plain/decisions"), SubjectSet("id", ["4711"]))
    assert len(new.run_command("why", "--subject", "4711")["decisions"]) == 1
    old.materialize_output(old.submit_step("plain/letters", f"{new.member}/plain/decisions"))
    bundle = old.home.parent / "letters.bundle"
    old.run_command("lineage", "export", "plain/letters", "--out", bundle)
    arguments = ["verify", str(bundle), "--roots", str(old.home / "roots.toml"), "--json"]
    verified = subprocess.run(
        [sys.executable, "-P", "-m", "comity.node.cli", *arguments],
        capture_output=True,
        env=build_clean_environment(PYTHONPATH=str(ReleasedOrganization.source)),
        check=True,
    )
    assert json.loads(verified.stdout)["level"] == "re-judged"


def prove_two_histories(organization: OrganizationProcess, accused: OrganizationProcess) -> bytes:
    """Show a node that does not run two histories with the key of another member. Returns the id of its proof."""
    home = NodeDirectory(organization.home)
    other = read_node_directory(NodeDirectory(accused.home))
    author = SigningIdentity(accused.member, SigningKey.from_seed(other.node_seed), bytes(32))
    with closing(Store(home.store)) as store:
        core = build_core(read_node_directory(home), store, SystemClock())
        origin = build_log_origin(accused.member, core.coalition, author.signer.public_key, 1)
        for name in ("one", "two"):
            handle_cosign_request(
                core, build_cosign_request(author, origin, build_log_leaves(name, 3)), other.config.node
            )
        ((proof, _),) = list_log_fork_proofs(core)
    # The other node would stop at these checkpoints as soon as it is upgraded.
    execute_sql(home.store, "DELETE FROM cosigned")
    return proof.id


def assert_release_tolerates_logs(new: OrganizationProcess, old: OrganizationProcess, proof: bytes) -> None:
    """The release cosigns nothing, and logs no error. It offers a proof in its feed, and counts the votes as before."""
    problems = AuditClient(NodeClient.of_home(new.home, "reader")).request_cosignatures()["problems"]
    assert (
        problems[f"{old.member}/node/n1"]
        == "the witness runs a version of Comity that does not support cosigning"
    )
    assert execute_sql(
        NodeDirectory(old.home).store, "SELECT arrival IS NOT NULL FROM records WHERE id = ?", proof
    ) == [(1,)]
    assert all(member_status["counted"] for member_status in old.run_command("node", "status")["members"])
    lines = [json.loads(line) for line in old.log.read_text().splitlines()]
    assert [line for line in lines if line["level"] == "error"] == []


def upgrade_one_by_one(members: list[OrganizationProcess], *, have_logs: bool = False) -> None:
    """Old nodes and new ones decide together, and read what the others have made."""
    first, *others = members
    automation = ("--subject", "automation/steps", "--kind", "automation", "--node-key")
    for member in (first, others[-1]):
        member.run_command("node", "status", "--until", "all", "--within", "60")
        member.run_command("credential", "issue", *automation, "--class", "data-steward")
    first.materialize_output(first.submit_step("plain/before"))
    first.materialize_output(first.submit_step("plain/reader", "plain/before"))
    for number, member in enumerate(members):
        member.kill()
        proof = prove_two_histories(first, others[-1]) if number == 0 and not have_logs else b""
        member.__class__ = OrganizationProcess
        member.start()
        assert member.wait_until_ready()["ready"]
        member.run_command("node", "status", "--until", "all", "--within", "60")
        if number == 0:
            read_an_indexed_version(first, others[-1])
            if have_logs:
                cosignature_response = AuditClient(
                    NodeClient.of_home(first.home, "reader")
                ).request_cosignatures()
                assert cosignature_response["cosigned"] == [f"{others[-1].member}/node/n1"]
            else:
                assert_release_tolerates_logs(first, others[-1], proof)
        # Old nodes ask new ones, and new ones old ones; each reads what the other has made.
        for organization in (first, others[-1]):
            response = organization.submit_step(
                f"plain/after-{number}-{organization.member.partition('.')[0]}"
            )
            assert response.outcome == "execute", response.causes
            organization.materialize_output(response)
    (use,) = first.run_command("uses", "plain/before")["uses"]
    assert (use["asset"], use["steps"]) == (f"{first.member}/plain/reader", 1)


def set_genesis_edition(edition: Edition, monkeypatch: pytest.MonkeyPatch) -> None:
    """Draft each genesis as the release does whose newest edition this is."""
    monkeypatch.setattr(
        "comity.node.coalition.epoch_signing.compute_engine_id", lambda _: compute_engine_id(edition)
    )
    monkeypatch.setattr(
        "comity.node.coalition.epoch_signing.compute_vectors_digest",
        lambda _: compute_vectors_digest(edition),
    )


def upgrade_edition(members: list[OrganizationProcess]) -> None:
    first, *others = members
    draft = first.home.parent / "next.toml"
    first.run_command("coalition", "upgrade", "--out", draft)
    for member in others:
        run_comity("coalition", "sign", draft, "--yes", "--home", member.home)
    for member in members:
        member.run_command("coalition", "join", draft)


@pytest.mark.parametrize(
    ("released_source", "edition"),
    [
        (SECOND, Edition.SECOND),
        (THIRD, Edition.THIRD),
        (FOURTH, Edition.FOURTH),
        (FIFTH, Edition.FIFTH),
        (SIXTH, Edition.SIXTH),
        (SEVENTH, Edition.SIXTH),
        (EIGHTH, Edition.SIXTH),
        (NINTH, Edition.SIXTH),
    ],
    indirect=["released_source"],
)
def test_members_of_a_later_release_upgrade_one_by_one(
    released_source: Path, edition: Edition, monkeypatch: pytest.MonkeyPatch, *, thorough: bool
) -> None:
    if edition < Edition.FOURTH and not thorough:
        pytest.skip("other tests decide with an earlier release and with a later one: set COMITY_THOROUGH=1")
    ReleasedOrganization.source = released_source
    set_genesis_edition(edition, monkeypatch)
    with run_organizations(kind=ReleasedOrganization, names=FOUR_MEMBERS[:2]) as members:
        monkeypatch.undo()
        upgrade_one_by_one(list(members.values()), have_logs=edition >= Edition.FOURTH)
        if edition < max(Edition):
            upgrade_edition(list(members.values()))
        first = members[FOUR_MEMBERS[0]]
        assert first.submit_step("plain/later", "plain/before").outcome == "execute"


@pytest.mark.parametrize("released_source", [SECOND], indirect=True)
def test_a_node_of_the_second_release_decides_with_a_home_of_several_coalitions(
    released_source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ReleasedOrganization.source = released_source
    set_genesis_edition(Edition.SECOND, monkeypatch)
    with run_organizations(kind=ReleasedOrganization, names=FOUR_MEMBERS[:2]) as members:
        monkeypatch.undo()
        new, old = members.values()
        new.kill()
        new.__class__ = OrganizationProcess
        site = new.home.parent / "site"
        (site / "policy.toml").write_text(build_policy_toml({"*/inside": "internal"}))
        (site / "policy.cedar").write_text(BASE)
        files = (
            "--taxonomy",
            site / "taxonomy.toml",
            "--policy",
            site / "policy.toml",
            "--out",
            site / "own",
        )
        new.run_command("coalition", "new", "--name", "own", "--card", new.home / "card.toml", *files)
        new.run_command("coalition", "join", site / "own")
        new.start()
        assert new.wait_until_ready()["ready"]
        issue_command = (
            "credential",
            "issue",
            "--subject",
            "automation/steps",
            "--kind",
            "automation",
            "--node-key",
        )
        for member, name in ((new, "own"), (new, "study"), (old, "study")):
            member.run_command("node", "status", "--until", "all", "--within", "60", "--coalition", name)
            member.run_command(*issue_command, "--class", "data-steward", "--coalition", name)
        for member in (new, old):
            response = member.submit_step("plain/shared")
            assert (response.outcome, len(response.votes)) == ("execute", 2)
            member.materialize_output(response)
        assert new.submit_step("plain/read", f"{old.member}/plain/shared").outcome == "execute"
        new.materialize_output(new.submit_step("inside"))
        # The old node could not judge a crossing.
        with pytest.raises(NodeError) as raised:
            new.submit_step("plain/crossed", "inside")
        assert "comity coalition upgrade" in raised.value.hint


def test_members_upgrade_one_by_one_while_they_decide(
    released_source: Path, monkeypatch: pytest.MonkeyPatch, *, thorough: bool
) -> None:
    ReleasedOrganization.source = released_source
    set_genesis_edition(Edition.FIRST, monkeypatch)
    with run_organizations(kind=ReleasedOrganization) as members:
        monkeypatch.undo()
        upgrade_one_by_one(list(members.values()))
        first, *others = members.values()
        client = NodeClient.of_home(first.home)
        class_limit = EDITION_LIMITS[Edition.FIRST].classes
        with pytest.raises(
            NodeError, match=f"{class_limit + 8} assets at once, but the coalition's limit is {class_limit}"
        ) as raised:
            client.submit_step(build_large_request(class_limit + 8, "early"))
        assert "comity coalition upgrade" in raised.value.hint
        upgrade_edition([first, *others])
        response = client.submit_step(build_large_request(class_limit + 8, "large"))
        assert response.outcome == "execute", response
        assert len(response.outputs) == class_limit + 8
        make_from_partitions(first, 10_000 if thorough else 400)

        # Decisions made with the release are judged again, by the rules of then.
        bundle = first.home.parent / "before.bundle"
        roots = first.home / "roots.toml"
        first.run_command("lineage", "export", "plain/before", "--out", bundle)
        assert run_comity("verify", bundle, "--roots", roots, "--json").json["level"] == "re-judged"
