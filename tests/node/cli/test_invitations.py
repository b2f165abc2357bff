"""Tests `comity coalition invite` and `join CODE` with real nodes, running each command in its own process."""

from __future__ import annotations

import json
import os
import pty
import re
import select
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import pandas as pd
import pytest
import trio

from comity import Files, WriteRefused, step
from comity.attestation.bundles.engine_ids import NEWEST_EDITION, compute_engine_id
from comity.gossip.invitees import derive_invitee_key
from comity.gossip.libp2p_invitees import connect_to_inviter
from comity.node.cli.membership import inviter as inviter_module
from comity.node.cli.membership.joining_by_code import _validate_offered_draft, _verify_and_print_founders
from comity.node.cli.terminal.options import SigningOptions
from comity.node.coalition.coalition_file import parse_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.invitation_code import (
    InvitationCode,
    derive_transport_seed,
    format_invitation_code,
    parse_invitation_code,
)
from comity.node.coalition.invitation_fingerprint import compute_founders_fingerprint
from comity.node.coalition.invitation_messages import (
    Founders,
    InviteeRequest,
    InviterResponse,
    SignedCard,
    decode_invitation_message,
)
from comity.node.coalition.memberships import list_memberships
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import run_comity
from in_process_nodes import (
    build_clean_environment,
    create_member,
    create_short_temp_dir,
    create_signing_context,
    draft_test_coalition,
    join_coalition,
    read_node_card,
    sign_coalition_file,
)
from memory_coalition import build_policy_body
from ports import find_free_ports

WAIT_S = 90.0
CODE = InvitationCode(bytes(32), None, ("/ip4/127.0.0.1/tcp/1",), bytes(16), 1_000, bytes(16))


@dataclass
class RunningCommand:
    """A command in the background, at a terminal or as a script."""

    process: ComityProcess
    pty_master: int | None
    output: str = ""

    def read_until(self, text: str) -> str:
        """Read until the output has a text, and return all output."""
        assert self.process.stdout is not None
        while text not in self.output:
            assert select.select([self.process.stdout], [], [], WAIT_S)[0], self.output
            data = os.read(self.process.stdout.fileno(), 65_536)
            assert data, (text, self.output, self.process.communicate())
            self.output += data.decode()
        return self.output

    def answer(self, question: str, reply: str) -> None:
        self.read_until(question)
        assert self.pty_master is not None
        os.write(self.pty_master, f"{reply}\n".encode())

    def code(self) -> str:
        first = self.read_until("\n").partition("\n")[0]
        return str(json.loads(first)["code"]) if first.startswith("{") else first

    def end(self, status: int = 0) -> str:
        output, errors = self.process.communicate(timeout=WAIT_S)
        self.output += output
        assert self.process.returncode == status, self.output + errors
        return self.output + errors

    def read_last_json(self, status: int = 0) -> Any:
        self.end(status)
        return json.loads(self.output.splitlines()[-1])


@dataclass
class LocalOrganizations:
    """Organizations on this machine, and their processes."""

    directory: Path
    stack: ExitStack = field(default_factory=ExitStack)

    def member(self, name: str, *, has_port: bool = False) -> NodeDirectory:
        """An organization with a coalition of one, as after `comity init`."""
        home = create_member(
            self.directory, f"{name}.example", listen=f"127.0.0.1:{find_free_ports(1)[0] * has_port}"
        )
        join_coalition(sign_coalition_file(draft_test_coalition([home]), home), home)
        return home

    def run(self, home: NodeDirectory, *arguments: object, terminal: bool = False) -> RunningCommand:
        pty_master, stdin = pty.openpty() if terminal else (None, DEVNULL)
        command_line = [*map(str, arguments), "--home", str(home.path)]
        # Nobody reads a node's log, so it would fill a pipe.
        errors = DEVNULL if arguments[0] == "node" else PIPE
        process = self.stack.enter_context(
            ComityProcess(command_line, build_clean_environment(), stdin=stdin, stdout=PIPE, stderr=errors)
        )
        self.stack.callback(process.kill)
        for descriptor in (pty_master, stdin) if pty_master is not None else ():
            self.stack.callback(os.close, descriptor)
        return RunningCommand(process, pty_master)

    def start(self, *node_dirs: NodeDirectory) -> list[RunningCommand]:
        nodes = [self.run(home, "node", "start") for home in node_dirs]
        for node in nodes:
            node.read_until("is ready")
        return nodes

    def run_as_script(self, home: NodeDirectory, other: NodeDirectory, *arguments: object) -> RunningCommand:
        return self.run(home, "coalition", *arguments, "--expect-key", read_organization_key(other), "--json")


@pytest.fixture
def organizations() -> Iterator[LocalOrganizations]:
    with create_short_temp_dir() as directory, ExitStack() as stack:
        yield LocalOrganizations(directory, stack)


def read_organization_key(home: NodeDirectory) -> str:
    return read_node_card(home).organization_key.value.hex()


def find_study_membership(home: NodeDirectory) -> Any:
    return next(
        (membership for membership in list_memberships(home) if membership.file.name == "study"), None
    )


def wait_for(condition: Callable[[], object]) -> None:
    ends = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < ends
        select.select([], [], [], 0.1)


def is_connected(home: NodeDirectory, other: NodeDirectory) -> bool:
    members = (
        create_signing_context(home)
        .with_coalition(find_study_membership(home).file.coalition)
        .create_reader_client()
        .get_status()["members"]
    )
    return any(member["connected"] and member["member"] == read_node_card(other).member for member in members)


def send_request(code: InvitationCode, request: InviteeRequest | bytes, stage: str = "") -> InviterResponse:
    """Send a request as the holder of a code, once or until the answer has a stage."""
    data = request if isinstance(request, bytes) else msgspec.msgpack.encode(request)

    async def poll_inviter() -> InviterResponse:
        async with connect_to_inviter(
            derive_transport_seed(code.secret), code.host_key, code.addresses, code.via_key
        ) as send:
            with trio.fail_after(WAIT_S):
                while stage not in (
                    "",
                    (
                        response := decode_invitation_message(
                            await send(data, timeout_s=WAIT_S), InviterResponse
                        )
                    ).stage,
                ):
                    assert response.stage == "waiting"
                return response

    return trio.run(poll_inviter)


def build_proof_context(code: InvitationCode) -> bytes:
    return derive_invitee_key(derive_transport_seed(code.secret)) + code.host_key


def build_introduction(
    code: InvitationCode, home: NodeDirectory, signer: NodeDirectory | None = None
) -> InviteeRequest:
    key = create_signing_context(signer or home).load_organization_identity(None, None).signer
    card = SignedCard.from_card(read_node_card(home), key, build_proof_context(code))
    return InviteeRequest(card, edition=NEWEST_EDITION)


STUDY = ("invite", "--name", "study", "--asset", "partner_export")


@pytest.mark.slow
def test_invitee_is_warned_about_an_unknown_parameter_in_a_published_rule(
    organizations: LocalOrganizations,
) -> None:
    clinic = create_member(
        organizations.directory, "clinic.example", listen=f"127.0.0.1:{find_free_ports(1)[0]}"
    )
    rule = (
        '@id("a") @mode("defer") @reason("r") @needs("fresh(within=5)") forbid(principal, action, resource);'
    )
    policy = build_policy_body(rule)
    registry = create_member(organizations.directory, "registry.example")
    # Only a successor coalition can still be created with such a rule.
    draft = draft_test_coalition([clinic, registry], policy, founded_from=bytes(32))
    join_coalition(reduce(sign_coalition_file, (clinic, registry), draft), clinic)
    organizations.start(clinic)
    institute = create_member(organizations.directory, "institute.example")
    for options in ((), ("--json",)):
        inviter = organizations.run_as_script(clinic, institute, "invite", "--coalition", "test coalition")
        # The wrong key makes the invitee decline after the review.
        invitee = organizations.run(
            institute,
            "coalition",
            "join",
            inviter.code(),
            "--expect-key",
            read_organization_key(institute),
            *options,
        )
        assert "`within`" in invitee.end(1)
        inviter.end(1)


@pytest.mark.slow
def test_two_members_create_coalition_and_third_joins_through_relay(
    organizations: LocalOrganizations,
) -> None:
    clinic = organizations.member("clinic", has_port=True)
    institute = organizations.member("institute")
    registry = create_member(organizations.directory, "registry.example")
    organizations.start(clinic)
    inviter = organizations.run(clinic, "coalition", *STUDY, terminal=True)
    code = inviter.code()
    invitee = organizations.run(institute, "coalition", "join", code[:70], f"\n> {code[70:]}", terminal=True)
    inviter.answer("do you want to admit institute.example?", "y")
    invitee.answer("do you want to", "y")
    for side in (inviter, invitee):
        side.answer("Issue one", "y")
        output = side.end()
        assert "Issued credential" in output
        assert all(read_organization_key(home) in output.replace(" ", "") for home in (clinic, institute))
    assert "*/partner_export" in invitee.output
    assert "Exports are closed" in inviter.output
    assert "a coalition of 2 members has no fault tolerance" in inviter.output
    assert "only allowlisted columns are exported" in invitee.output
    assert "Full rule text" not in invitee.output
    coalition_file = find_study_membership(institute).file
    assert [
        rule.pattern for rule in get_epoch_policies(coalition_file, coalition_file.epochs[0])["main"].assets
    ] == ["*/partner_export"]
    assert (
        organizations.run_as_script(registry, clinic, "join", code).read_last_json(1)["error"]["code"]
        == "invitation_used"
    )
    assert "used" in run_comity("coalition", "join", code, "--home", institute.path, status=1).errors
    (node,) = organizations.start(institute)
    study_options = ("--coalition", "study", "--home", institute.path)
    wait_for(lambda: is_connected(institute, clinic))
    assert (
        "institute.example/automation/pipeline"
        in run_comity("credential", "list", "--json", *study_options).output
    )

    # The institute has no address. A newcomer that declines binds nobody.
    inviter = organizations.run_as_script(institute, registry, "invite")
    assert (
        organizations.run_as_script(registry, clinic, "join", inviter.code()).read_last_json(1)["error"][
            "code"
        ]
        == "invitation_declined"
    )
    assert "declined the invitation" in inviter.end(1)
    assert not institute.signed_successors.exists()
    inviter = organizations.run_as_script(institute, registry, "invite")
    code = inviter.code()
    assert parse_invitation_code(code).via_key == read_node_card(clinic).transport_key
    invitee = organizations.run_as_script(registry, institute, "join", code)
    proposal = inviter.read_last_json()
    assert proposal["missing"] == ["clinic.example"]
    assert "has already proposed" in organizations.run_as_script(institute, registry, "invite").end(2)
    for program in (invitee, node):
        program.process.send_signal(signal.SIGKILL)
        program.process.wait()
    organizations.start(institute)
    file = find_study_membership(clinic).home.proposals / f"{proposal['draft'][:16]}.toml"
    with_key = ("--automation", "data-steward", "--json")
    invitee = organizations.run(registry, "coalition", "join", code, *with_key)
    wait_for(file.exists)
    run_comity("coalition", "sign", file, "--home", clinic.path)
    joined = invitee.read_last_json()
    assert [member["member"] for member in joined["members"]] == [
        "clinic.example",
        "institute.example",
        "registry.example",
    ]
    assert joined["credential"]
    organizations.start(registry)
    wait_for(lambda: is_connected(registry, clinic))
    # The credential was issued before the node first ran.
    assert joined["credential"] in run_comity("credential", "list", "--json", "--home", registry.path).output
    secret = parse_invitation_code(code).secret
    stored_bytes = b"".join(path.read_bytes() for path in organizations.directory.glob("*/invitations/*/*"))
    assert stored_bytes
    assert not any(value in stored_bytes for value in (secret, derive_transport_seed(secret), code.encode()))


@pytest.mark.slow
def test_stolen_code_is_useless_and_tampered_offer_is_not_signed(organizations: LocalOrganizations) -> None:
    clinic = organizations.member("clinic", has_port=True)
    institute = organizations.member("institute")
    thief = organizations.member("thief")
    organizations.start(clinic)
    assert "single-member coalition" in organizations.run_as_script(clinic, institute, "invite").end(2)
    # These introductions state no edition, like those of 0.4.0, which supports only open policies.
    inviter = organizations.run_as_script(clinic, institute, *STUDY, "--open")
    text = inviter.code()
    code = parse_invitation_code(text)
    assert (
        "Nothing was signed"
        in run_comity("coalition", "join", text, "--home", institute.path, status=2).errors
    )
    # Cards are public, so the thief can send the institute's.
    for request in (b"\xc1", bytes(40_000), build_introduction(code, institute, signer=thief)):
        assert send_request(code, request) == InviterResponse("unreadable")
    offer = send_request(code, build_introduction(code, institute), "offered").offer
    assert send_request(code, build_introduction(code, thief)) == InviterResponse("used")
    assert offer is not None
    file = parse_coalition_file(offer.file)
    own_card = read_node_card(institute)
    assert file.draft is not None
    assert [signature.value for signature in file.draft.signatures] == [bytes(64)]
    assert _validate_offered_draft(offer, code, build_proof_context(code), own_card)[0] == read_node_card(
        clinic
    )
    forged_card = SignedCard(offer.inviter.card, build_introduction(code, clinic).newcomer.proof)
    for problem, changed in {
        "fingerprint": (
            offer,
            msgspec.structs.replace(code, fingerprint=bytes(16)),
            build_proof_context(code),
            own_card,
        ),
        "details from your card": (
            offer,
            code,
            build_proof_context(code),
            replace(own_card, namespaces=("other.example",)),
        ),
        "not signed with": (
            msgspec.structs.replace(offer, inviter=forged_card),
            code,
            build_proof_context(code),
            own_card,
        ),
    }.items():
        with pytest.raises(ConfigError, match=problem):
            _validate_offered_draft(*changed)
    inviter.process.kill()
    inviter.process.wait()
    assert send_request(code, build_introduction(code, institute)) == InviterResponse("withdrawn")

    inviter = organizations.run_as_script(clinic, institute, *STUDY)
    thief_join = organizations.run_as_script(thief, clinic, "join", inviter.code())
    assert "does not match --expect-key" in inviter.end(1)
    assert thief_join.read_last_json(1)["error"]["code"] == "invitation_withdrawn"
    assert not any(find_study_membership(home) for home in (clinic, institute, thief))
    assert len(list(clinic.invitations.glob("*/offer"))) == 1


def build_member_options(*node_dirs: NodeDirectory) -> list[str]:
    return [f"--member={read_node_card(home).member}" for home in node_dirs]


def compute_fingerprint(*node_dirs: NodeDirectory) -> str:
    return run_comity("coalition", "fingerprint", *(home.card for home in node_dirs)).output.strip()


@pytest.mark.slow
def test_invitation_uses_closed_exports_unless_open_is_requested(
    organizations: LocalOrganizations,
) -> None:
    clinic = organizations.member("clinic", has_port=True)
    institute = organizations.member("institute")
    organizations.start(clinic)
    key_options = ("--expect-key", read_organization_key(institute))

    def get_offered_policy(edition: int, *options: str, terminal: bool = False) -> tuple[Any, ...]:
        inviter = organizations.run(clinic, "coalition", *STUDY, *key_options, *options, terminal=terminal)
        code = parse_invitation_code(inviter.code())
        request = {"newcomer": build_introduction(code, institute).newcomer, "edition": edition}
        offer = send_request(code, msgspec.msgpack.encode(request), "offered").offer
        assert offer is not None
        file = parse_coalition_file(offer.file)
        assert file.draft is not None
        assert decode_epoch(file.draft).engines == (compute_engine_id(Edition(min(edition, NEWEST_EDITION))),)
        export_modes = re.findall(r"Exports are (\w+)", inviter.read_until("Sending the member list"))
        inviter.process.kill()
        return *get_epoch_policies(file, file.draft)["main"].closed, *export_modes

    assert get_offered_policy(NEWEST_EDITION) == ("outgoing", "closed")
    assert get_offered_policy(NEWEST_EDITION, "--open", terminal=True) == ("open",)
    assert get_offered_policy(NEWEST_EDITION + 1, "--closed") == ("outgoing", "closed")
    assert get_offered_policy(Edition.SIXTH) == ("outgoing", "closed")
    inviter = organizations.run(clinic, "coalition", *STUDY, *key_options, "--open")
    code = parse_invitation_code(inviter.code())
    # Release 0.4.0 states no edition.
    send_request(code, msgspec.msgpack.encode({"newcomer": build_introduction(code, institute).newcomer}))
    assert "institute.example does not support closed exports" in inviter.end(2)
    assert "--asset" in organizations.run(clinic, "coalition", "invite", "--closed").end(2)


PATIENTS = pd.DataFrame(
    {
        "email": [f"zorb{row}@mail.example" for row in range(60)],
        "sample": [f"S{row}" for row in range(60)],
        "ward": ["north", "south"] * 30,
        "days": [row % 7 for row in range(60)],
    }
)


@dataclass
class Project:
    """An organization's folder, with its node and a script."""

    home: NodeDirectory
    monkeypatch: pytest.MonkeyPatch

    @property
    def folder(self) -> Path:
        return self.home.path.with_suffix(".project")

    def type_command(self, line: str, status: int = 0) -> str:
        self.monkeypatch.chdir(self.folder)
        command_line = run_comity(*shlex.split(line)[1:], "--home", self.home.path, status=status)
        return command_line.output + command_line.errors

    def step(self, output: str, *inputs: str) -> Any:
        self.monkeypatch.chdir(self.folder)
        store = Files("data", exchange="../shared", publish=["*"] * (not inputs))
        return step(inputs=inputs, outputs=[output], store=store, home=self.home.path)

    def export(self, asset: str) -> None:
        with self.step(asset) as block:
            block.write(asset, PATIENTS)

    def run_suggested_review(self, asset: str) -> str:
        with pytest.raises(WriteRefused, match="has no allowlist") as refusal:
            self.export(asset)
        return self.type_command(re.findall("`(comity policy review.*?)`", str(refusal.value))[0] + " --yes")

    def run_suggested_signing(self, review: str, proposer: Project, options: str = "") -> None:
        (find,) = re.findall("They can see the proposal by running:\n +(.*)", review)
        epochs = len(find_study_membership(self.home).file.epochs)
        wait_for(lambda: "To sign it" in self.type_command(find))
        (sign,) = re.findall("To sign it: +(.*)", self.type_command(find))
        wait_for(Path(shlex.split(sign)[3]).exists)
        self.type_command(f"{sign} {options}")
        wait_for(
            lambda: all(
                len(find_study_membership(side.home).file.epochs) > epochs for side in (self, proposer)
            )
        )


@pytest.mark.slow
@pytest.mark.parametrize("policy_option", ["--closed", "--open", ""])
def test_both_founders_can_allowlist_exports_by_following_messages(
    organizations: LocalOrganizations, policy_option: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clinic, institute = (
        Project(NodeDirectory(organizations.directory / name), monkeypatch)
        for name in ("clinic", "institute")
    )
    for side in (clinic, institute):
        side.folder.mkdir()
        member = f"{side.home.path.name}.example"
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        if side is clinic and not policy_option:
            run_comity("node", "init", side.home.path, "--member", member, "--purpose", "research")
        else:
            side.type_command(f"comity init {member} --address {address} {policy_option or '--open'}")
    organizations.start(institute.home)
    options = ("--automation", "data-steward")
    inviter = organizations.run_as_script(
        institute.home, clinic.home, *STUDY, "--asset", "exports/**", "--closed", *options
    )
    organizations.run_as_script(clinic.home, institute.home, "join", inviter.code(), *options).end()
    inviter.end()
    organizations.start(clinic.home)
    wait_for(lambda: is_connected(clinic.home, institute.home) and is_connected(institute.home, clinic.home))

    allowed_columns = ["ward", "days"]
    if policy_option == "--closed":
        allowed_columns = ["sample", "days"]
        file = clinic.folder / "comity/policy.toml"
        entry = '[[assets]]\npattern = "*/partner_export"\ndata_class = "outgoing"\n'
        entry += f'keep = {allowed_columns}\nwithhold = ["ward"]\n'
        file.write_text(file.read_text().replace("[[assets]]\n", f"{entry}[[assets]]\n", 1))
        clinic.type_command("comity policy publish --yes")
    # The newcomer has no file of the study's policy.
    institute.run_suggested_signing(clinic.run_suggested_review("partner_export"), clinic)
    # The inviter's file lacks the clinic's list.
    review = institute.run_suggested_review("exports/visits")
    assert ("institute.example has undecided columns in exports/visits" in review) == (
        policy_option == "--closed"
    )
    clinic.run_suggested_signing(review, institute)
    assert "already active" in clinic.type_command("comity policy review --coalition study --yes")
    assert "already active" in clinic.type_command("comity policy publish --coalition study")
    clinic.export("partner_export")
    institute.type_command("comity policy review --yes")
    with institute.step("exports/visits", "clinic.example/partner_export") as block:
        copy = block.read("clinic.example/partner_export")
        block.write("exports/visits", copy)
    assert list(copy) == allowed_columns


@pytest.mark.slow
def test_invitee_restores_group_by_key_by_following_messages(
    organizations: LocalOrganizations, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    invitee, owner = (
        Project(NodeDirectory(organizations.directory / name), monkeypatch) for name in ("lab", "clinic")
    )
    for side in (invitee, owner):
        side.folder.mkdir()
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        side.type_command(f"comity init {side.home.path.name}.example --address {address} --open")
    organizations.start(owner.home)
    options = ("--automation", "data-steward")
    # The inviter runs in its project, where the generated policy is saved.
    inviter = organizations.run_as_script(
        owner.home, invitee.home, *STUDY, "--keep=days", "--keep-personal=email", *options
    )
    organizations.run_as_script(invitee.home, owner.home, "join", inviter.code(), *options).end()
    assert "separate coalition with each partner" in inviter.end()
    organizations.start(invitee.home)
    wait_for(lambda: is_connected(invitee.home, owner.home) and is_connected(owner.home, invitee.home))
    owner.export("partner_export")

    def aggregate() -> list[str]:
        caplog.clear()
        with invitee.step("totals", "clinic.example/partner_export") as block:
            rows = block.read("clinic.example/partner_export")
            block.write("totals", rows.groupby("email", as_index=False).days.sum())
        return list(pd.read_parquet(invitee.folder / "data/totals.parquet"))

    invitee.type_command("comity audit-mode start totals")
    assert aggregate() == ["email", "days"]
    assert "export_unplaced" in invitee.type_command("comity audit-mode report --json --coalition study")
    invitee.type_command("comity audit-mode end totals")
    (invitee.folder / "data/totals.parquet").unlink()
    with pytest.raises(WriteRefused) as caught:
        aggregate()
    assert caught.value.codes == ["export_unplaced"]
    assert not (invitee.folder / "data/totals.parquet").exists()
    warning = str(caught.value)
    review_command, publish_command = re.findall("`(comity policy .*?)`", warning)
    (name,) = re.findall(r"comity/\S+\.toml", warning)
    (entry,) = re.findall(r"\n\[\[assets\]\].*?\n\n", warning, re.DOTALL)
    file = invitee.folder / name

    assert review_command in invitee.type_command(f"{publish_command} --yes", status=2)
    assert not list(owner.home.path.rglob("proposals/*"))
    invitee.type_command(f"{review_command} --check")
    assert not file.parent.exists()
    assert publish_command in invitee.type_command(review_command)
    file.write_text(file.read_text() + entry)
    assert f"{publish_command} --accept-loss" in invitee.type_command(publish_command, status=2)
    owner.run_suggested_signing(
        invitee.type_command(f"{publish_command} --accept-loss"), invitee, "--accept-loss"
    )
    owner.export("partner_export")
    assert aggregate() == ["email", "days"]
    assert "withholds" not in caplog.text

    # The owner's file is now outdated. It gains the invitee's entry, and so does a file that is created anew.
    assert "totals" not in (owner.folder / name).read_text()
    shutil.rmtree(file.parent)
    owner.type_command(review_command, status=1)  # Its export has undecided columns.
    invitee.type_command(review_command)
    for side in (owner, invitee):
        assert "already active" in side.type_command(publish_command)

    # A setting that compiles to a Cedar rule also reaches both an outdated file and a missing one.
    changed = owner.folder / name
    changed.write_text(changed.read_text().replace('keep_personal = ["email"]', 'pseudonymize = ["email"]'))
    invitee.run_suggested_signing(owner.type_command(f"{publish_command} --yes"), owner)
    for _ in range(2):
        invitee.type_command(review_command)
        assert 'pseudonymize = ["email"]' in file.read_text()
        assert "already active" in invitee.type_command(publish_command)
        shutil.rmtree(file.parent)


def read_codes(inviter: RunningCommand) -> list[str]:
    return re.findall(
        r"comity1\w+", inviter.read_until('"until"' if inviter.pty_master is None else "expires at")
    )


@pytest.mark.slow
def test_six_members_create_coalition_with_three_commands_each(
    organizations: LocalOrganizations, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(organizations.directory)
    node_dirs = [NodeDirectory(organizations.directory / f"m{number}") for number in range(6)]
    for home, address in zip(node_dirs, [f"127.0.0.1:{find_free_ports(1)[0]}", *["none"] * 5], strict=True):
        run_comity("init", f"{home.path.name}.example", "--address", address, "--home", home.path)
    organizations.start(*node_dirs)
    fingerprint = compute_fingerprint(*reversed(node_dirs))
    automation = "--automation=data-steward"
    inviter = organizations.run(
        node_dirs[0], "coalition", *STUDY, *build_member_options(*node_dirs[1:]), automation, terminal=True
    )
    codes = read_codes(inviter)
    scripts = [
        organizations.run(home, "coalition", "join", code, "--fingerprint", fingerprint, automation)
        for home, code in zip(node_dirs[2:], codes[1:], strict=True)
    ]
    # One newcomer is killed before it signs, and another after it has signed.
    person = organizations.run(node_dirs[1], "coalition", "join", codes[0], terminal=True)
    person.read_until(fingerprint)
    person.process.kill()
    assert not list(node_dirs[0].invitations.glob("*/offer"))
    inviter.answer(f"Does every founding member see {fingerprint}", "y")
    inviter.read_until("m5.example has signed")
    scripts.pop().process.kill()
    person = organizations.run(node_dirs[1], "coalition", "join", codes[0], automation, terminal=True)
    person.answer(f"Does every founding member see {fingerprint}", "y")
    assert "separate coalition with each partner" not in inviter.end()
    for invitee in (
        person,
        *scripts,
        organizations.run(node_dirs[5], "coalition", "join", codes[4], automation),
    ):
        assert "You are now a member" in invitee.end()
    assert len({find_study_membership(home).file.coalition for home in node_dirs}) == 1
    assert len(find_study_membership(node_dirs[5]).file.current_members) == 6
    wait_for(lambda: all(is_connected(node_dirs[0], home) for home in node_dirs[1:]))
    assert (
        "has already used the code"
        in run_comity("coalition", "join", codes[0], "--home", node_dirs[1].path, status=1).errors
    )


@pytest.mark.slow
def test_coalition_is_not_created_unless_all_listed_founders_agree(
    organizations: LocalOrganizations, monkeypatch: pytest.MonkeyPatch
) -> None:
    clinic = organizations.member("clinic", has_port=True)
    north, south = (create_member(organizations.directory, f"{name}.example") for name in ("north", "south"))
    organizations.start(clinic)
    fingerprint = compute_fingerprint(clinic, north, south)
    fingerprint_option = f"--fingerprint={fingerprint}"
    wrong_fingerprint_option = f"--fingerprint={compute_fingerprint(clinic, north)}"
    invite_arguments = ("coalition", *STUDY, "--open", *build_member_options(north, south), "--json")
    for problem, options in {
        "cannot be confirmed interactively": [],
        "all 32": [fingerprint_option[:-5]],
        "verifies only one key": [fingerprint_option, "--expect-key", read_organization_key(north)],
        "your own": [fingerprint_option, *build_member_options(clinic)],
        "more than once": [fingerprint_option, *build_member_options(north)],
        "lowercase": [fingerprint_option, "--member=a.example,b.example"],
        "up to 12": [fingerprint_option, *(f"--member=m{number}.example" for number in range(11))],
    }.items():
        assert problem in run_comity(*invite_arguments, *options, "--home", clinic.path, status=2).errors

    inviter = organizations.run(clinic, *invite_arguments, fingerprint_option)
    for_north, for_south = read_codes(inviter)
    assert (
        "was issued for south"
        in run_comity("coalition", "join", for_south, "--home", north.path, status=1).errors
    )
    north_join = organizations.run(north, "coalition", "join", for_north, fingerprint_option)
    code = parse_invitation_code(for_south)
    own_card = read_node_card(south)
    offer = send_request(code, build_introduction(code, south), "offered").offer
    for compared in (None, bytes(16)):
        with pytest.raises(ConfigError, match="founding members differ"):
            _validate_offered_draft(offer, code, build_proof_context(code), own_card, compared)
    impostor_card = replace(own_card, organization_key=read_node_card(north).organization_key)
    with pytest.raises(ConfigError, match="with your key"):
        _verify_and_print_founders(
            SigningOptions(), Founders((impostor_card.to_member_entry().to_member(),)), own_card
        )
    assert (
        len(
            {
                compute_founders_fingerprint([card.to_member_entry().to_member()])
                for card in (own_card, impostor_card)
            }
        )
        == 2
    )
    inviter.read_until("signed")
    assert "does not match --fingerprint" in organizations.run(
        south, "coalition", "join", for_south, wrong_fingerprint_option
    ).end(1)
    assert "south.example declined the invitation" in inviter.end(1)
    assert "You have not joined" in north_join.end(1)

    for problem, users in {
        "does not match --fingerprint": (north, south),
        "used the code that was issued for north": (south,),
    }.items():
        inviter = organizations.run(clinic, *invite_arguments, wrong_fingerprint_option)
        for code, home in zip(map(parse_invitation_code, read_codes(inviter)), users, strict=False):
            send_request(code, build_introduction(code, home))
        assert problem in inviter.end(1)
    monkeypatch.setattr(inviter_module, "now", count(int(time.time()), 40).__next__)
    expired = run_comity(
        *invite_arguments, fingerprint_option, "--minutes=1", "--home", clinic.path, status=1
    )
    assert "waiting for north.example, south.example" in expired.errors
    assert not any(find_study_membership(home) for home in (clinic, north, south))


@pytest.mark.slow
def test_quorum_admits_invitee_when_ballots_are_enabled(organizations: LocalOrganizations) -> None:
    node_dirs = [
        create_member(organizations.directory, f"m{n}.example", listen=f"127.0.0.1:{p}")
        for n, p in enumerate(find_free_ports(4))
    ]
    file = reduce(sign_coalition_file, node_dirs, draft_test_coalition(node_dirs))
    author = create_signing_context(node_dirs[0]).load_organization_identity(None, file.coalition)
    file = reduce(
        sign_coalition_file, node_dirs, draft_next_epoch(file, author, int(time.time()), ballots=True)
    )
    for home in node_dirs:
        join_coalition(file, home)
    organizations.start(*node_dirs[:3])
    registry = create_member(organizations.directory, "registry.example")
    for withdraws in (True, False):
        inviter = organizations.run_as_script(node_dirs[0], registry, "invite")
        invitee = organizations.run_as_script(registry, node_dirs[0], "join", inviter.code())
        draft_id = inviter.read_last_json()["draft"][:16]
        if withdraws:
            run_comity("coalition", "withdraw", draft_id, "--home", node_dirs[0].path)
            assert invitee.read_last_json(1)["error"]["code"] == "invitation_withdrawn"
            continue
        for home in node_dirs[1:3]:
            wait_for((home.proposals / f"{draft_id}.toml").exists)
            run_comity("coalition", "sign", home.proposals / f"{draft_id}.toml", "--home", home.path)
        assert len(invitee.read_last_json()["members"]) == 5


@pytest.mark.parametrize(
    ("command_line", "message"),
    [
        (format_invitation_code(CODE), "expired at 1970"),
        (format_invitation_code(CODE).upper(), "expired at 1970"),
        (format_invitation_code(CODE)[:-1], "is truncated. It has"),
        (format_invitation_code(CODE) + ".", "is mistyped"),
        (format_invitation_code(CODE)[9:], "must start with comity1"),
        (format_invitation_code(CODE).replace("a", "b", 1), "is mistyped"),
        (format_invitation_code(CODE).replace("a", "-", 1), "is mistyped"),
        (
            format_invitation_code(msgspec.structs.replace(CODE, addresses=("\x1b[2J",))),
            "can't read the invitation code",
        ),
    ],
    ids=["expired", "capitals", "end", "period", "beginning", "letter", "sign", "address"],
)
def test_invalid_code_gets_specific_error_that_omits_code(
    organizations: LocalOrganizations, command_line: str, message: str
) -> None:
    home = create_member(organizations.directory, "institute.example")
    errors = run_comity("coalition", "join", command_line, "--home", home.path, status=1).errors
    assert message in errors
    assert command_line not in errors
