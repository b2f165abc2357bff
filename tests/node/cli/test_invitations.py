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
from comity.node.cli.membership import inviter as inviting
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
class Running:
    """A command in the background, at a terminal or as a script."""

    process: ComityProcess
    keyboard: int | None
    output: str = ""

    def until(self, text: str) -> str:
        """Read until the output has a text, and return all output."""
        assert self.process.stdout is not None
        while text not in self.output:
            assert select.select([self.process.stdout], [], [], WAIT_S)[0], self.output
            data = os.read(self.process.stdout.fileno(), 65_536)
            assert data, (text, self.output, self.process.communicate())
            self.output += data.decode()
        return self.output

    def answer(self, question: str, reply: str) -> None:
        self.until(question)
        assert self.keyboard is not None
        os.write(self.keyboard, f"{reply}\n".encode())

    def code(self) -> str:
        first = self.until("\n").partition("\n")[0]
        return str(json.loads(first)["code"]) if first.startswith("{") else first

    def end(self, status: int = 0) -> str:
        output, errors = self.process.communicate(timeout=WAIT_S)
        self.output += output
        assert self.process.returncode == status, self.output + errors
        return self.output + errors

    def last(self, status: int = 0) -> Any:
        self.end(status)
        return json.loads(self.output.splitlines()[-1])


@dataclass
class Town:
    """Organizations on this machine, and their processes."""

    place: Path
    stack: ExitStack = field(default_factory=ExitStack)

    def member(self, name: str, *, has_port: bool = False) -> NodeDirectory:
        """An organization with a coalition of one, as after `comity init`."""
        home = create_member(
            self.place, f"{name}.example", listen=f"127.0.0.1:{find_free_ports(1)[0] * has_port}"
        )
        join_coalition(sign_coalition_file(draft_test_coalition([home]), home), home)
        return home

    def run(self, home: NodeDirectory, *words: object, terminal: bool = False) -> Running:
        keyboard, stdin = pty.openpty() if terminal else (None, DEVNULL)
        typed = [*map(str, words), "--home", str(home.path)]
        # Nobody reads a node's log, so it would fill a pipe.
        errors = DEVNULL if words[0] == "node" else PIPE
        process = self.stack.enter_context(
            ComityProcess(typed, build_clean_environment(), stdin=stdin, stdout=PIPE, stderr=errors)
        )
        self.stack.callback(process.kill)
        for descriptor in (keyboard, stdin) if keyboard is not None else ():
            self.stack.callback(os.close, descriptor)
        return Running(process, keyboard)

    def start(self, *homes: NodeDirectory) -> list[Running]:
        nodes = [self.run(home, "node", "start") for home in homes]
        for node in nodes:
            node.until("is ready")
        return nodes

    def script(self, home: NodeDirectory, other: NodeDirectory, *words: object) -> Running:
        return self.run(home, "coalition", *words, "--expect-key", key_of(other), "--json")


@pytest.fixture
def town() -> Iterator[Town]:
    with create_short_temp_dir() as place, ExitStack() as stack:
        yield Town(place, stack)


def key_of(home: NodeDirectory) -> str:
    return read_node_card(home).organization_key.value.hex()


def study_of(home: NodeDirectory) -> Any:
    return next((each for each in list_memberships(home) if each.file.name == "study"), None)


def wait_for(condition: Callable[[], object]) -> None:
    ends = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < ends
        select.select([], [], [], 0.1)


def sees(home: NodeDirectory, other: NodeDirectory) -> bool:
    members = (
        create_signing_context(home)
        .with_coalition(study_of(home).file.coalition)
        .create_reader_client()
        .get_status()["members"]
    )
    return any(each["connected"] and each["member"] == read_node_card(other).member for each in members)


def ask(code: InvitationCode, request: InviteeRequest | bytes, stage: str = "") -> InviterResponse:
    """Send a request as the holder of a code, once or until the answer has a stage."""
    data = request if isinstance(request, bytes) else msgspec.msgpack.encode(request)

    async def asked() -> InviterResponse:
        async with connect_to_inviter(
            derive_transport_seed(code.secret), code.host_key, code.addresses, code.via_key
        ) as send:
            with trio.fail_after(WAIT_S):
                while stage not in (
                    "",
                    (
                        answer := decode_invitation_message(
                            await send(data, timeout_s=WAIT_S), InviterResponse
                        )
                    ).stage,
                ):
                    assert answer.stage == "waiting"
                return answer

    return trio.run(asked)


def context_of(code: InvitationCode) -> bytes:
    return derive_invitee_key(derive_transport_seed(code.secret)) + code.host_key


def introduced(
    code: InvitationCode, home: NodeDirectory, signer: NodeDirectory | None = None
) -> InviteeRequest:
    key = create_signing_context(signer or home).load_organization_identity(None, None).signer
    return InviteeRequest(SignedCard.from_card(read_node_card(home), key, context_of(code)))


STUDY = ("invite", "--name", "study", "--asset", "partner_export")


@pytest.mark.slow
def test_invitee_is_warned_about_an_unknown_parameter_in_a_published_rule(town: Town) -> None:
    clinic = create_member(town.place, "clinic.example", listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    rule = (
        '@id("a") @mode("defer") @reason("r") @needs("fresh(within=5)") forbid(principal, action, resource);'
    )
    policy = build_policy_body(rule)
    registry = create_member(town.place, "registry.example")
    # Only a successor coalition can still be created with such a rule.
    draft = draft_test_coalition([clinic, registry], policy, founded_from=bytes(32))
    join_coalition(reduce(sign_coalition_file, (clinic, registry), draft), clinic)
    town.start(clinic)
    institute = create_member(town.place, "institute.example")
    for options in ((), ("--json",)):
        inviter = town.script(clinic, institute, "invite", "--coalition", "test coalition")
        # The wrong key makes the invitee decline after the review.
        invitee = town.run(
            institute, "coalition", "join", inviter.code(), "--expect-key", key_of(institute), *options
        )
        assert "`within`" in invitee.end(1)
        inviter.end(1)


@pytest.mark.slow
def test_two_members_create_coalition_and_third_joins_through_relay(town: Town) -> None:
    clinic = town.member("clinic", has_port=True)
    institute = town.member("institute")
    registry = create_member(town.place, "registry.example")
    town.start(clinic)
    inviter = town.run(clinic, "coalition", *STUDY, terminal=True)
    code = inviter.code()
    newcomer = town.run(institute, "coalition", "join", code[:70], f"\n> {code[70:]}", terminal=True)
    inviter.answer("do you want to admit institute.example?", "y")
    newcomer.answer("do you want to", "y")
    for side in (inviter, newcomer):
        side.answer("Issue one", "y")
        said = side.end()
        assert "Issued credential" in said
        assert all(key_of(home) in said.replace(" ", "") for home in (clinic, institute))
    assert "*/partner_export" in newcomer.output
    assert "Exports are closed" in inviter.output
    assert "a coalition of 2 members has no fault tolerance" in inviter.output
    assert "only allowlisted columns are exported" in newcomer.output
    held = study_of(institute).file
    assert [each.pattern for each in get_epoch_policies(held, held.epochs[0])["main"].assets] == [
        "*/partner_export"
    ]
    assert town.script(registry, clinic, "join", code).last(1)["error"]["code"] == "invitation_used"
    assert "used" in run_comity("coalition", "join", code, "--home", institute.path, status=1).errors
    (node,) = town.start(institute)
    in_study = ("--coalition", "study", "--home", institute.path)
    wait_for(lambda: sees(institute, clinic))
    assert (
        "institute.example/automation/dagster" in run_comity("credential", "list", "--json", *in_study).output
    )

    # The institute has no address. A newcomer that declines binds nobody.
    inviter = town.script(institute, registry, "invite")
    assert (
        town.script(registry, clinic, "join", inviter.code()).last(1)["error"]["code"]
        == "invitation_declined"
    )
    assert "declined the invitation" in inviter.end(1)
    assert not institute.signed_successors.exists()
    inviter = town.script(institute, registry, "invite")
    code = inviter.code()
    assert parse_invitation_code(code).via_key == read_node_card(clinic).transport_key
    newcomer = town.script(registry, institute, "join", code)
    proposed = inviter.last()
    assert proposed["missing"] == ["clinic.example"]
    assert "has already proposed" in town.script(institute, registry, "invite").end(2)
    for program in (newcomer, node):
        program.process.send_signal(signal.SIGKILL)
        program.process.wait()
    town.start(institute)
    file = study_of(clinic).home.proposals / f"{proposed['draft'][:16]}.toml"
    with_key = ("--automation", "data-steward", "--json")
    newcomer = town.run(registry, "coalition", "join", code, *with_key)
    wait_for(file.exists)
    run_comity("coalition", "sign", file, "--home", clinic.path)
    joined = newcomer.last()
    assert [each["member"] for each in joined["members"]] == [
        "clinic.example",
        "institute.example",
        "registry.example",
    ]
    assert joined["credential"]
    town.start(registry)
    wait_for(lambda: sees(registry, clinic))
    # The credential was issued before the node first ran.
    assert joined["credential"] in run_comity("credential", "list", "--json", "--home", registry.path).output
    secret = parse_invitation_code(code).secret
    kept = b"".join(path.read_bytes() for path in town.place.glob("*/invitations/*/*"))
    assert kept
    assert not any(each in kept for each in (secret, derive_transport_seed(secret), code.encode()))


@pytest.mark.slow
def test_stolen_code_is_useless_and_tampered_offer_is_not_signed(town: Town) -> None:
    clinic = town.member("clinic", has_port=True)
    institute = town.member("institute")
    thief = town.member("thief")
    town.start(clinic)
    assert "single-member coalition" in town.script(clinic, institute, "invite").end(2)
    inviter = town.script(clinic, institute, *STUDY)
    text = inviter.code()
    code = parse_invitation_code(text)
    assert (
        "Nothing was signed"
        in run_comity("coalition", "join", text, "--home", institute.path, status=2).errors
    )
    # Cards are public, so the thief can send the institute's.
    for request in (b"\xc1", bytes(40_000), introduced(code, institute, signer=thief)):
        assert ask(code, request) == InviterResponse("unreadable")
    offer = ask(code, introduced(code, institute), "offered").offer
    assert ask(code, introduced(code, thief)) == InviterResponse("used")
    assert offer is not None
    file = parse_coalition_file(offer.file)
    own = read_node_card(institute)
    assert file.draft is not None
    assert [each.value for each in file.draft.signatures] == [bytes(64)]
    assert _validate_offered_draft(offer, code, context_of(code), own)[0] == read_node_card(clinic)
    forged = SignedCard(offer.inviter.card, introduced(code, clinic).newcomer.proof)
    for problem, changed in {
        "fingerprint": (offer, msgspec.structs.replace(code, fingerprint=bytes(16)), context_of(code), own),
        "details from your card": (
            offer,
            code,
            context_of(code),
            replace(own, namespaces=("other.example",)),
        ),
        "not signed with": (msgspec.structs.replace(offer, inviter=forged), code, context_of(code), own),
    }.items():
        with pytest.raises(ConfigError, match=problem):
            _validate_offered_draft(*changed)
    inviter.process.kill()
    inviter.process.wait()
    assert ask(code, introduced(code, institute)) == InviterResponse("withdrawn")

    inviter = town.script(clinic, institute, *STUDY)
    stolen = town.script(thief, clinic, "join", inviter.code())
    assert "does not match --expect-key" in inviter.end(1)
    assert stolen.last(1)["error"]["code"] == "invitation_withdrawn"
    assert not any(study_of(home) for home in (clinic, institute, thief))
    assert len(list(clinic.invitations.glob("*/offer"))) == 1


def named(*homes: NodeDirectory) -> list[str]:
    return [f"--member={read_node_card(home).member}" for home in homes]


def fingerprint_of(*homes: NodeDirectory) -> str:
    return run_comity("coalition", "fingerprint", *(home.card for home in homes)).output.strip()


@pytest.mark.slow
def test_invitation_uses_closed_exports_only_if_requested_and_supported(town: Town) -> None:
    clinic = town.member("clinic", has_port=True)
    institute = town.member("institute")
    town.start(clinic)
    expecting = ("--expect-key", key_of(institute))

    def offered(edition: int, *options: str, terminal: bool = False) -> tuple[Any, ...]:
        inviter = town.run(clinic, "coalition", *STUDY, *expecting, *options, terminal=terminal)
        code = parse_invitation_code(inviter.code())
        request: dict[str, Any] = {"newcomer": introduced(code, institute).newcomer}
        # Release 0.4.0 states no edition.
        request |= {"edition": edition} if edition > Edition.FIFTH else {}
        offer = ask(code, msgspec.msgpack.encode(request), "offered").offer
        assert offer is not None
        file = parse_coalition_file(offer.file)
        assert file.draft is not None
        assert decode_epoch(file.draft).engines == (compute_engine_id(Edition(min(edition, NEWEST_EDITION))),)
        told = re.findall(r"Exports are (\w+)", inviter.until("Sending the member list"))
        inviter.process.kill()
        return *get_epoch_policies(file, file.draft)["main"].closed, *told

    assert offered(NEWEST_EDITION) == offered(NEWEST_EDITION, "--open", terminal=True) == ("open",)
    assert offered(NEWEST_EDITION + 1, "--closed") == ("outgoing", "closed")
    assert offered(Edition.FIFTH, terminal=True) == ("open",)
    inviter = town.run(clinic, "coalition", *STUDY, *expecting, "--closed")
    code = parse_invitation_code(inviter.code())
    ask(code, introduced(code, institute))
    assert "institute.example does not support closed exports" in inviter.end(2)
    assert "--asset" in town.run(clinic, "coalition", "invite", "--closed").end(2)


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

    def types(self, line: str, status: int = 0) -> str:
        self.monkeypatch.chdir(self.folder)
        typed = run_comity(*shlex.split(line)[1:], "--home", self.home.path, status=status)
        return typed.output + typed.errors

    def step(self, output: str, *inputs: str) -> Any:
        self.monkeypatch.chdir(self.folder)
        store = Files("data", exchange="../shared", publish=["*"] * (not inputs))
        return step(inputs=inputs, outputs=[output], store=store, home=self.home.path)

    def export(self, asset: str) -> None:
        with self.step(asset) as block:
            block.write(asset, PATIENTS)

    def review_as_told(self, asset: str) -> str:
        with pytest.raises(WriteRefused, match="has no allowlist") as refusal:
            self.export(asset)
        return self.types(re.findall("`(comity policy review.*?)`", str(refusal.value))[0] + " --yes")

    def sign_as_told(self, review: str, proposer: Project) -> None:
        (find,) = re.findall("They can see the proposal by running:\n +(.*)", review)
        epochs = len(study_of(self.home).file.epochs)
        wait_for(lambda: "To sign it" in self.types(find))
        (sign,) = re.findall("To sign it: +(.*)", self.types(find))
        wait_for(Path(shlex.split(sign)[3]).exists)
        self.types(sign)
        wait_for(lambda: all(len(study_of(side.home).file.epochs) > epochs for side in (self, proposer)))


@pytest.mark.slow
@pytest.mark.parametrize("own", ["--closed", "--open", ""])
def test_both_founders_can_allowlist_exports_by_following_messages(
    town: Town, own: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clinic, institute = (
        Project(NodeDirectory(town.place / name), monkeypatch) for name in ("clinic", "institute")
    )
    for side in (clinic, institute):
        side.folder.mkdir()
        member = f"{side.home.path.name}.example"
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        if side is clinic and not own:
            run_comity("node", "init", side.home.path, "--member", member, "--purpose", "research")
        else:
            side.types(f"comity init {member} --address {address} {own or '--open'}")
    town.start(institute.home)
    options = ("--automation", "data-steward")
    inviter = town.script(institute.home, clinic.home, *STUDY, "--asset", "exports/**", "--closed", *options)
    town.script(clinic.home, institute.home, "join", inviter.code(), *options).end()
    inviter.end()
    town.start(clinic.home)
    wait_for(lambda: sees(clinic.home, institute.home) and sees(institute.home, clinic.home))

    kept = ["ward", "days"]
    if own == "--closed":
        kept = ["sample", "days"]
        file = clinic.folder / "comity/policy.toml"
        entry = '[[assets]]\npattern = "*/partner_export"\ndata_class = "outgoing"\n'
        entry += f'keep = {kept}\nwithhold = ["ward"]\n'
        file.write_text(file.read_text().replace("[[assets]]\n", f"{entry}[[assets]]\n", 1))
        clinic.types("comity policy publish --yes")
    # The newcomer has no file of the study's policy.
    institute.sign_as_told(clinic.review_as_told("partner_export"), clinic)
    # The inviter's file lacks the clinic's list.
    review = institute.review_as_told("exports/visits")
    assert ("institute.example has undecided columns in exports/visits" in review) == (own == "--closed")
    clinic.sign_as_told(review, institute)
    assert "already active" in clinic.types("comity policy review --coalition study --yes")
    assert "already active" in clinic.types("comity policy publish --coalition study")
    clinic.export("partner_export")
    institute.types("comity policy review --yes")
    with institute.step("exports/visits", "clinic.example/partner_export") as block:
        copy = block.read("clinic.example/partner_export")
        block.write("exports/visits", copy)
    assert list(copy) == kept


@pytest.mark.slow
def test_invitee_restores_group_by_key_by_following_messages(
    town: Town, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    invitee, owner = (Project(NodeDirectory(town.place / name), monkeypatch) for name in ("lab", "clinic"))
    for side in (invitee, owner):
        side.folder.mkdir()
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        side.types(f"comity init {side.home.path.name}.example --address {address} --open")
    town.start(owner.home)
    options = ("--automation", "data-steward")
    # The inviter runs in its project, where the generated policy is saved.
    inviter = town.script(owner.home, invitee.home, *STUDY, "--keep=days", "--keep-personal=email", *options)
    town.script(invitee.home, owner.home, "join", inviter.code(), *options).end()
    assert "separate coalition with each partner" in inviter.end()
    town.start(invitee.home)
    wait_for(lambda: sees(invitee.home, owner.home) and sees(owner.home, invitee.home))
    owner.export("partner_export")

    def aggregate() -> list[str]:
        caplog.clear()
        with invitee.step("totals", "clinic.example/partner_export") as block:
            rows = block.read("clinic.example/partner_export")
            block.write("totals", rows.groupby("email", as_index=False).days.sum())
        return list(pd.read_parquet(invitee.folder / "data/totals.parquet"))

    assert aggregate() == ["days"]
    (warning,) = (message for message in caplog.messages if "INCOMPLETE" in message)
    review, publish = re.findall("`(comity policy .*?)`", warning)
    (name,) = re.findall(r"comity/\S+\.toml", warning)
    (entry,) = re.findall(r"\n\[\[assets\]\].*?\n\n", warning, re.DOTALL)
    file = invitee.folder / name

    assert review in invitee.types(f"{publish} --yes", status=2)
    assert not list(owner.home.path.rglob("proposals/*"))
    invitee.types(f"{review} --check")
    assert not file.parent.exists()
    assert publish in invitee.types(review)
    file.write_text(file.read_text() + entry)
    assert "add --yes" in invitee.types(publish, status=2)
    owner.sign_as_told(invitee.types(f"{publish} --yes"), invitee)
    owner.export("partner_export")
    assert aggregate() == ["email", "days"]
    assert "INCOMPLETE" not in caplog.text

    # The owner's file is now outdated. It gains the invitee's entry, and so does a file that is created anew.
    assert "totals" not in (owner.folder / name).read_text()
    shutil.rmtree(file.parent)
    owner.types(review, status=1)  # Its export has undecided columns.
    invitee.types(review)
    for side in (owner, invitee):
        assert "already active" in side.types(publish)

    # A setting that compiles to a Cedar rule also reaches both an outdated file and a missing one.
    changed = owner.folder / name
    changed.write_text(changed.read_text().replace('keep_personal = ["email"]', 'pseudonymize = ["email"]'))
    invitee.sign_as_told(owner.types(f"{publish} --yes"), owner)
    for _ in range(2):
        invitee.types(review)
        assert 'pseudonymize = ["email"]' in file.read_text()
        assert "already active" in invitee.types(publish)
        shutil.rmtree(file.parent)


def codes_of(inviter: Running) -> list[str]:
    return re.findall(r"comity1\w+", inviter.until('"until"' if inviter.keyboard is None else "expires at"))


@pytest.mark.slow
def test_six_members_create_coalition_with_three_commands_each(
    town: Town, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(town.place)
    homes = [NodeDirectory(town.place / f"m{number}") for number in range(6)]
    for home, address in zip(homes, [f"127.0.0.1:{find_free_ports(1)[0]}", *["none"] * 5], strict=True):
        run_comity("init", f"{home.path.name}.example", "--address", address, "--home", home.path)
    town.start(*homes)
    fingerprint = fingerprint_of(*reversed(homes))
    automation = "--automation=data-steward"
    inviter = town.run(homes[0], "coalition", *STUDY, *named(*homes[1:]), automation, terminal=True)
    codes = codes_of(inviter)
    scripts = [
        town.run(home, "coalition", "join", code, "--fingerprint", fingerprint, automation)
        for home, code in zip(homes[2:], codes[1:], strict=True)
    ]
    # One newcomer is killed before it signs, and another after it has signed.
    person = town.run(homes[1], "coalition", "join", codes[0], terminal=True)
    person.until(fingerprint)
    person.process.kill()
    assert not list(homes[0].invitations.glob("*/offer"))
    inviter.answer(f"Does every founding member see {fingerprint}", "y")
    inviter.until("m5.example has signed")
    scripts.pop().process.kill()
    person = town.run(homes[1], "coalition", "join", codes[0], automation, terminal=True)
    person.answer(f"Does every founding member see {fingerprint}", "y")
    assert "separate coalition with each partner" not in inviter.end()
    for newcomer in (person, *scripts, town.run(homes[5], "coalition", "join", codes[4], automation)):
        assert "The running node has loaded the coalition" in newcomer.end()
    assert len({study_of(home).file.coalition for home in homes}) == 1
    assert len(study_of(homes[5]).file.current_members) == 6
    wait_for(lambda: all(sees(homes[0], home) for home in homes[1:]))
    assert (
        "has already used the code"
        in run_comity("coalition", "join", codes[0], "--home", homes[1].path, status=1).errors
    )


@pytest.mark.slow
def test_coalition_is_not_created_unless_all_listed_founders_agree(
    town: Town, monkeypatch: pytest.MonkeyPatch
) -> None:
    clinic = town.member("clinic", has_port=True)
    north, south = (create_member(town.place, f"{name}.example") for name in ("north", "south"))
    town.start(clinic)
    fingerprint = fingerprint_of(clinic, north, south)
    right = f"--fingerprint={fingerprint}"
    wrong = f"--fingerprint={fingerprint_of(clinic, north)}"
    invite = ("coalition", *STUDY, *named(north, south), "--json")
    for problem, options in {
        "cannot be confirmed interactively": [],
        "all 32": [right[:-5]],
        "verifies only one key": [right, "--expect-key", key_of(north)],
        "your own": [right, *named(clinic)],
        "more than once": [right, *named(north)],
        "lowercase": [right, "--member=a.example,b.example"],
        "up to 12": [right, *(f"--member=m{number}.example" for number in range(11))],
    }.items():
        assert problem in run_comity(*invite, *options, "--home", clinic.path, status=2).errors

    inviter = town.run(clinic, *invite, right)
    for_north, for_south = codes_of(inviter)
    assert (
        "was issued for south"
        in run_comity("coalition", "join", for_south, "--home", north.path, status=1).errors
    )
    willing = town.run(north, "coalition", "join", for_north, right)
    code = parse_invitation_code(for_south)
    own = read_node_card(south)
    offer = ask(code, introduced(code, south), "offered").offer
    for compared in (None, bytes(16)):
        with pytest.raises(ConfigError, match="founding members differ"):
            _validate_offered_draft(offer, code, context_of(code), own, compared)
    impostor = replace(own, organization_key=read_node_card(north).organization_key)
    with pytest.raises(ConfigError, match="with your key"):
        _verify_and_print_founders(SigningOptions(), Founders((impostor.to_member_entry().to_member(),)), own)
    assert (
        len({compute_founders_fingerprint([card.to_member_entry().to_member()]) for card in (own, impostor)})
        == 2
    )
    inviter.until("signed")
    assert "does not match --fingerprint" in town.run(south, "coalition", "join", for_south, wrong).end(1)
    assert "south.example declined the invitation" in inviter.end(1)
    assert "You have not joined" in willing.end(1)

    for problem, users in {
        "does not match --fingerprint": (north, south),
        "used the code that was issued for north": (south,),
    }.items():
        inviter = town.run(clinic, *invite, wrong)
        for code, home in zip(map(parse_invitation_code, codes_of(inviter)), users, strict=False):
            ask(code, introduced(code, home))
        assert problem in inviter.end(1)
    monkeypatch.setattr(inviting, "now", count(int(time.time()), 40).__next__)
    expired = run_comity(*invite, right, "--minutes=1", "--home", clinic.path, status=1)
    assert "waiting for north.example, south.example" in expired.errors
    assert not any(study_of(home) for home in (clinic, north, south))


@pytest.mark.slow
def test_quorum_admits_invitee_when_ballots_are_enabled(town: Town) -> None:
    homes = [
        create_member(town.place, f"m{n}.example", listen=f"127.0.0.1:{p}")
        for n, p in enumerate(find_free_ports(4))
    ]
    file = reduce(sign_coalition_file, homes, draft_test_coalition(homes))
    author = create_signing_context(homes[0]).load_organization_identity(None, file.coalition)
    file = reduce(sign_coalition_file, homes, draft_next_epoch(file, author, int(time.time()), ballots=True))
    for home in homes:
        join_coalition(file, home)
    town.start(*homes[:3])
    registry = create_member(town.place, "registry.example")
    for withdraws in (True, False):
        inviter = town.script(homes[0], registry, "invite")
        newcomer = town.script(registry, homes[0], "join", inviter.code())
        proposed = inviter.last()["draft"][:16]
        if withdraws:
            run_comity("coalition", "withdraw", proposed, "--home", homes[0].path)
            assert newcomer.last(1)["error"]["code"] == "invitation_withdrawn"
            continue
        for home in homes[1:3]:
            wait_for((home.proposals / f"{proposed}.toml").exists)
            run_comity("coalition", "sign", home.proposals / f"{proposed}.toml", "--home", home.path)
        assert len(newcomer.last()["members"]) == 5


@pytest.mark.parametrize(
    ("typed", "said"),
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
def test_invalid_code_gets_specific_error_that_omits_code(town: Town, typed: str, said: str) -> None:
    home = create_member(town.place, "institute.example")
    errors = run_comity("coalition", "join", typed, "--home", home.path, status=1).errors
    assert said in errors
    assert typed not in errors
