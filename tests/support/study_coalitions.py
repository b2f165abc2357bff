"""Runs complete nodes in a background thread, for tests of organizations that belong to several coalitions.

Coalitions are created with the real CLI commands, and each coalition has its own in-memory network. For real processes
and libp2p, use `tests/support/organizations.py` instead.
"""

from __future__ import annotations

import itertools
import shutil
import threading
from collections import defaultdict
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from structlog.testing import capture_logs

from comity.attestation.authority.signing import SigningKey
from comity.attestation.bundles.engine_ids import compute_engine_id, compute_vectors_digest
from comity.gossip.transport import RequestHandler
from comity.libraries.data_subjects.subject_index import SubjectSet
from comity.node.client import (
    InputSpec,
    MaterializationRequest,
    NodeClient,
    OutputSpec,
    ReadRequest,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.subject_client import upload_subject_index
from comity.node.coalition import epoch_signing
from comity.node.maintenance.pruning_plan import execute_pruning_plan, open_store, plan_pruning
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import NodeDirectoryContents, read_node_directory, run_node
from comity.node.store.snapshot import read_records_of_kind
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.kinds import KINDS
from command_line import run_comity
from in_process_nodes import DEADLINE_S, BackdatedStartClock, LocalTransport, create_short_temp_dir
from memory_network import MemoryNetwork
from node_barrier import settle
from node_directory_inventory import find_items_without_retention_rule
from organizations import CONTEXT, DIGEST
from waiting import PollTimer

BASE = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""
TAXONOMY = """
[[classes]]
name = "data-steward"
weight = 600000

[[classes]]
name = "officer"
weight = 800000
"""
_RUNS = itertools.count(1)


def build_policy_toml(assets: Mapping[str, str], purposes: Sequence[str] = ("study",), more: str = "") -> str:
    """Return the contents of a `policy.toml` file.

    `assets` maps each asset pattern to a data class, which can be followed by additional TOML lines for that entry.
    """
    entries = [(pattern, *entry.partition("\n")[::2]) for pattern, entry in assets.items()]
    asset_blocks = "".join(
        f'[[assets]]\npattern = "{p}"\ndata_class = "{c}"\n{rest}\n' for p, c, rest in entries
    )
    purpose_blocks = "".join(f'[[purposes]]\nname = "{name}"\n' for name in purposes)
    return f'rules = "policy.cedar"\n{asset_blocks}{purpose_blocks}{more}'


def wait_until_truthy(poll: Callable[[], Any]) -> Any:
    """Call `poll` repeatedly until it returns a truthy value, and return that value. Fail the test on timeout."""
    wait = PollTimer(DEADLINE_S)
    while not (result := poll()):
        wait.pause()
    return result


class _Transport(LocalTransport):
    def __init__(
        self, networks: Mapping[bytes, MemoryNetwork], coalition: bytes, key: bytes, handler: RequestHandler
    ) -> None:
        super().__init__(networks[coalition], key, handler)
        self._networks = networks

    def with_coalition(self, coalition: bytes, handler: RequestHandler) -> _Transport:
        return _Transport(self._networks, coalition, self.key, handler)


@dataclass
class StudyMember:
    """One organization in a test, with helpers that run CLI commands and submit steps to its node."""

    name: str
    home: Path
    stop: Callable[[], None] | None = None

    @property
    def bridge(self) -> NodeClient:
        return NodeClient.from_directory(self.home)

    def reader(self, coalition: str = "") -> NodeClient:
        return NodeClient.from_directory(self.home, "operator").with_coalition(coalition)

    def comity(self, *arguments: object, status: int = 0) -> Any:
        return run_comity(*arguments, "--home", self.home, "--json", status=status).json

    def run_for_output(self, *arguments: object, status: int = 0) -> str:
        result = run_comity(*arguments, "--home", self.home, status=status)
        return result.output + result.errors

    def build_step_request(
        self, outputs: str | Sequence[OutputSpec], *inputs: str, **changes: Any
    ) -> StepRequest:
        output_specs = [OutputSpec(outputs)] if isinstance(outputs, str) else list(outputs)
        input_specs = [InputSpec(*name.split("@")) for name in inputs]
        request = StepRequest(
            "dagster",
            f"run-{next(_RUNS)}",
            output_specs[0].asset,
            "job",
            DIGEST,
            output_specs,
            input_specs,
            purpose="study",
        )
        return replace(request, **{"context": CONTEXT, "wait_s": 10.0, **changes})

    def step(self, outputs: str | Sequence[OutputSpec], *inputs: str, **changes: Any) -> StepResponse:
        response = self.bridge.submit_step(self.build_step_request(outputs, *inputs, **changes))
        settle()
        return response

    def record_outputs(self, response: StepResponse, content: bytes = b"rows") -> dict[str, Any]:
        """Record a start and a materialization for each permitted output, in the order that `response` lists them.

        Returns the node's responses, keyed by asset name.
        """
        assert response.outcome in ("execute", "restrict"), response
        responses = {}
        for output in response.outputs:
            started = self.bridge.start_output(
                StartRequest(response.intent, output.asset, output.partition, copies=True)
            )
            digest = sha256(content).hex()
            size = len(content)
            request = MaterializationRequest(
                response.intent, started.start, output.asset, digest, size, "text/csv", output.partition
            )
            responses[output.asset.partition("/")[2]] = self.bridge.record_materialization(
                replace(request, columns=output.columns, salted=output.asset in response.salted)
            )
        settle()
        return responses

    def materialize(
        self, asset: str, *inputs: str, columns: Sequence[str] | None = None, **changes: Any
    ) -> Any:
        output = OutputSpec(asset, columns=None if columns is None else list(columns), reversible=True)
        return self.record_outputs(self.step([output], *inputs, **changes))[asset]

    def read(self, asset: str, intent: str = "", content: bytes = b"rows") -> Any:
        return self.bridge.verify_input(ReadRequest(intent, asset, sha256(content).hex(), len(content)))

    def get_latest_version(self, asset: str, coalition: str = "") -> Any:
        """Return the lineage entry for the latest version of an asset."""
        return self.reader(coalition).get_lineage(asset)["actuations"][0]

    def list_records(self, coalition: str, *kinds: str) -> list[Any]:
        """Return this member's stored records for one coalition, limited to `kinds` if any are given."""
        (row,) = (entry for entry in self.comity("coalition", "list") if entry["name"] == coalition)
        home = next(
            coalition_dir
            for coalition_dir in NodeDirectory(self.home).list_coalitions()
            if str(coalition_dir.coalition) == row["file"]
        )
        coalition_id = bytes.fromhex(row["coalition"])
        members = row["members"]
        return [
            record
            for kind in kinds or KINDS
            for member in members
            for record in read_records_of_kind(home.store, kind, coalition=coalition_id, member=member)
        ]


class StudyHarness:
    """Creates the organizations and coalitions in a test, and starts and stops their nodes."""

    def __init__(self, directory: Path, nursery: trio.Nursery, token: trio.lowlevel.TrioToken) -> None:
        self.directory = directory
        self._nursery = nursery
        self._token = token
        self.lines: list[Any] = []
        self._networks: defaultdict[bytes, MemoryNetwork] = defaultdict(lambda: MemoryNetwork(Random(1)))

    def network(self, coalition: bytes) -> MemoryNetwork:
        return self._networks[coalition]

    def member(self, name: str) -> StudyMember:
        member = StudyMember(name, self.directory / name.partition(".")[0])
        run_comity(
            "node", "init", "--member", name, "--listen", "127.0.0.1:0", "--purpose", "study", member.home
        )
        return member

    def write_policy_files(self, name: str, text: str, rules: str = "") -> Path:
        site = self.directory / f"site-{name}-{next(_RUNS)}"
        site.mkdir()
        for file, content in (
            ("taxonomy.toml", TAXONOMY),
            ("policy.toml", text),
            ("policy.cedar", BASE + rules),
        ):
            (site / file).write_text(content)
        return site

    def create_coalition(
        self, name: str, members: Sequence[StudyMember], text: str, rules: str = "", *more: str
    ) -> str:
        """Create a coalition, start any member nodes that aren't running, and return the coalition's ID.

        Each member also gets an automation credential.
        """
        site = self.write_policy_files(name, text, rules)
        cards = [word for member in members for word in ("--card", member.home / "card.toml")]
        files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml")
        members[0].comity("coalition", "new", "--name", name, *cards, *files, "--out", site / "c.toml", *more)
        return self.join(site / "c.toml", members)

    def join(self, file: Path, members: Sequence[StudyMember]) -> str:
        for member in members[1:]:
            member.comity("coalition", "sign", file)
        for member in members:
            coalition = member.comity("coalition", "join", file)["coalition"]
            if member.stop is None:
                self.start(member)
            automation = ("--kind", "automation", "--node-key", "--subject", "automation/dagster")
            member.comity(
                "credential", "issue", *automation, "--class", "data-steward", "--coalition", coalition
            )
        for member in members:
            self.wait_until_connected(member, coalition)
        return coalition

    def wait_until_connected(self, member: StudyMember, coalition: str) -> None:
        def is_ready() -> bool:
            status = member.reader(coalition).get_status()
            return status["votes"] and status["reachable"] == len(status["members"])

        wait_until_truthy(is_ready)
        settle()

    def change_policy(
        self, coalition: str, members: Sequence[StudyMember], text: str, rules: str = ""
    ) -> None:
        """Publish a new policy for a coalition, and have all `members` sign and adopt it."""
        site = self.write_policy_files(coalition, text, rules)
        file = site / "next.toml"
        members[0].comity(
            "policy",
            "publish",
            site / "policy.toml",
            "--out",
            file,
            "--coalition",
            coalition,
            "--accept-loss",
        )
        for member in members[1:]:
            member.comity("coalition", "sign", file, "--accept-loss")
        for member in members:
            member.comity("coalition", "join", file)

    def start(self, member: StudyMember) -> None:
        stop = trio.Event()
        stopped_event = trio.Event()

        def create_transport(node_contents: NodeDirectoryContents, handler: RequestHandler) -> _Transport:
            key = SigningKey.from_seed(node_contents.transport_seed).public_key.value
            return _Transport(self._networks, node_contents.file.coalition, key, handler)

        async def run(*, task_status: trio.TaskStatus[Any]) -> None:
            try:
                options = {"clock": BackdatedStartClock(), "make_transport": create_transport, "stop": stop}
                await run_node(
                    read_node_directory(NodeDirectory(member.home)), ready=task_status.started, **options
                )
            finally:
                stopped_event.set()

        async def stop_node() -> None:
            stop.set()
            await stopped_event.wait()
            member.stop = None

        trio.from_thread.run(self._nursery.start, run, trio_token=self._token)
        member.stop = lambda: trio.from_thread.run(stop_node, trio_token=self._token)
        settle()

    def restart(self, member: StudyMember) -> None:
        member.stop()
        self.start(member)


@contextmanager
def run_study_harness(expected: Sequence[str] = ()) -> Generator[StudyHarness]:
    """Yield a `StudyHarness` whose nodes run in a background thread until the block exits.

    The test fails if a node logs an error that isn't listed in `expected`, or if a node directory contains a file or
    table that isn't declared in `node/retention_rules.py`.
    """
    ready = threading.Event()
    handles = []
    failures = []

    async def serve(directory: Path) -> None:
        async with trio.open_nursery() as nursery:
            handles.extend((StudyHarness(directory, nursery, trio.lowlevel.current_trio_token()), nursery))
            handles.append(trio.lowlevel.current_trio_token())
            ready.set()
            await trio.sleep_forever()

    def run(directory: Path) -> None:
        try:
            trio.run(serve, directory)
        except BaseException as exc:  # noqa: BLE001  reported in the test's thread
            failures.append(exc)

    with create_short_temp_dir() as directory, capture_logs() as lines:
        thread = threading.Thread(target=run, args=(directory,))
        thread.start()
        ready.wait()
        harness, nursery, token = handles
        harness.lines = lines
        try:
            yield harness
        finally:
            if not failures:
                token.run_sync_soon(nursery.cancel_scope.cancel)
            thread.join()
            defects = [line for line in lines if line["log_level"] in ("error", "exception")]
            defects = [line for line in defects if line["event"] not in expected]
            assert not failures, failures
            assert not defects, defects
        for settings in directory.glob("*/node.toml"):
            assert not (stray_items := find_items_without_retention_rule(settings.parent)), (
                f"declare these in node/retention_rules.py: {stray_items}"
            )


@contextmanager
def use_founding_edition(edition: Edition) -> Generator[None]:
    """Make coalitions that are created in the block start with an earlier edition, as in an older release.

    An edition is a version of the logic that evaluates intents.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(epoch_signing, "compute_engine_id", lambda _: compute_engine_id(edition))
        patch.setattr(epoch_signing, "compute_vectors_digest", lambda _: compute_vectors_digest(edition))
        yield


def record_version(
    member: StudyMember, asset: str, *inputs: str, people: str | None = None, media_type: str = "text/csv"
) -> str:
    """Make a version. Each letter of `people` is one entry of a list."""
    response = member.step([OutputSpec(asset, columns=["id"], reversible=True)], *inputs)
    qualified_asset = response.outputs[0].asset
    start = member.bridge.start_output(StartRequest(response.intent, qualified_asset, "", copies=True)).start
    content = b"rows" if people is None else people.encode()
    request = MaterializationRequest(
        response.intent,
        start,
        qualified_asset,
        sha256(content).hex(),
        len(content),
        media_type,
        columns=["id"],
    )
    if people is not None:
        request = replace(
            request, subjects=upload_subject_index(member.bridge, start, "", SubjectSet("id", list(people)))
        )
    return member.bridge.record_materialization(request).actuation


def back_up_node(member: StudyMember) -> Path:
    file = member.home.with_name("backup")
    member.comity("node", "backup", file, "--force")
    return file


def prune_decisions(harness: StudyHarness, member: StudyMember) -> None:
    """Prune all decisions that a member's node no longer needs, regardless of their age, and restart the node."""
    member.stop()
    removed = 0
    for coalition in NodeDirectory(member.home).list_coalitions():
        with open_store(coalition.store) as store:
            planned = plan_pruning(store, BackdatedStartClock().now() + 60)
            execute_pruning_plan(store, planned, lambda _: None)
            removed += planned.decisions
    assert removed
    harness.start(member)


def restore_node(harness: StudyHarness, member: StudyMember, file: Path) -> dict:
    """Delete a member's node directory, restore it from the backup `file`, and restart the node.

    The organization key is put back afterward, so that later commands can find it.
    """
    member.stop()
    key = (member.home / "keys/organization.pem").replace(harness.directory / "organization.pem")
    shutil.rmtree(member.home)
    result = run_comity(
        "node", "restore", file, member.home, "--organization-key", key, "--json", status=0
    ).json
    key.replace(member.home / "keys/organization.pem")
    harness.start(member)
    return result


# A clinic that has its own policy and is also in a study with an institute

NORTH, SOUTH, INSTITUTE, EAST = (f"{name}.example" for name in ("north", "south", "institute", "east"))
PATIENTS = ("secret_name", "secret_ward", "age", "sex", "days")
HOME_POLICY = build_policy_toml(
    {
        "*/secret_patients": 'health\ncolumns = { secret_name = "personal", secret_ward = "personal", age = "personal",'
        ' sex = "plain", days = "course" }',
        "*/**": "internal",
    },
    ("care", "study"),
)
STUDY_POLICY = build_policy_toml({"*/released": "released", "*/pooled": "pooled"})
NOTHING_PERSONAL = """
@id("nothing-personal") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource is Column) when { resource.column_class == "personal" };
"""


def create_clinic_and_institute(
    harness: StudyHarness, home_rules: str = "", study_rules: str = ""
) -> tuple[StudyMember, StudyMember]:
    north = harness.member(NORTH)
    institute = harness.member(INSTITUTE)
    harness.create_coalition("home", [north], HOME_POLICY, home_rules)
    harness.create_coalition("study", [north, institute], STUDY_POLICY, study_rules)
    return north, institute


def build_asset_rule(asset: str, annotations: str, unless: str = "false") -> str:
    """Return a Cedar `forbid` rule, with the given annotations, for assets whose name ends in `/<asset>`."""
    return (
        f'@id("r{next(_RUNS)}") {annotations} forbid(principal, action == Action::"materialize", resource is Asset)'
        f' when {{ resource.name like "*/{asset}" }} unless {{ {unless} }};\n'
    )


REFUSED = '@mode("refuse") @reason("not_wanted")'
DEFERRED = '@mode("defer") @reason("approval_missing") @needs("approval(class=officer)")'
APPROVED = 'context.approvals.contains("officer")'
SMALL_GROUPS = '@mode("restrict") @reason("small_group") @obliges("min_group_rows(column=sex, rows=5)")'


def create_approver(member: StudyMember, coalition: str) -> Callable[[str], None]:
    """Issue an approver's credential in one coalition, and return a function that approves an intent with it."""
    key = member.home.parent / f"officer-{next(_RUNS)}"
    run_comity("key", "new", key)
    issue = (
        "credential",
        "issue",
        "--subject",
        "operator/officer",
        "--class",
        "officer",
        "--action",
        "approve",
    )
    public = ("--public", f"{key}.pub.json", "--kind", "person", "--asset", "*/**", "--coalition", coalition)
    credential = member.comity(*issue, *public)["record"]
    return lambda intent: member.comity("approve", intent, "--key", key, "--credential", credential, "--yes")
