"""Tests the CLI's help, text and JSON output, exit statuses, and the example commands for creating a coalition."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import typer

from comity.attestation.bundles.roots import format_roots
from comity.gossip.no_peers import NullTransport
from comity.node.cli.app import app
from comity.node.cli.operating.node import select_transport_factory
from comity.node.cli.operating.node_status import _explain_not_voting
from comity.node.cli.terminal.commands import create_command_group, stub_unused_commands
from comity.node.node_dir.keystore import get_public_key_path
from comity.node.run import create_libp2p_transport, read_node_directory
from comity.node.signing.context import qualify_subject
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import decode_record
from command_line import CommandResult, run_comity
from in_process_nodes import build_clean_environment, create_coalition, create_signing_context
from lineage_scenarios import PooledScenario
from memory_coalition import BOARD, FOUR_MEMBERS, NORTH, SOUTH
from next_epochs import EAST, build_bundle_after_two_ballots

PYTHON = [sys.executable, "-P"]


def commands() -> Iterator[tuple[tuple[str, ...], Any]]:
    """Every command with the words that call it."""

    def walk(words: tuple[str, ...], command: Any) -> Iterator[tuple[tuple[str, ...], Any]]:
        below = getattr(command, "commands", None)
        if below is None:
            yield words, command
            return
        for name, subcommand in below.items():
            yield from walk((*words, name), subcommand)

    yield from walk((), typer.main.get_command(app))


COMMANDS = [(words, command) for words, command in commands() if words[0] != "observe" and not command.hidden]
"""Without the former names of commands."""
PROMISED = """
    node init | node start | node status | coalition new | coalition sign | coalition show | coalition join
    | coalition admit | coalition merge | coalition roots
    | credential issue | credential list | credential revoke | policy lint | policy publish
    | intent explain | intent list | intent show | decision list | decision show | waiting | approve | ticket
    | key new | transition publish | owner-policy publish | reference publish | lineage show | lineage export
    | verify
"""


# Help


def test_all_expected_commands_exist() -> None:
    promised = {" ".join(each.split()) for each in PROMISED.split("|")}
    assert promised <= {" ".join(words) for words, _ in COMMANDS}


def test_each_command_is_defined_in_module_named_after_it() -> None:
    for words, command in COMMANDS:
        module = command.callback.__module__.rpartition(".")[2]
        name = words[0].replace("-", "_")
        assert module == name or module.startswith(f"{name}_"), words


@pytest.mark.slow
@pytest.mark.parametrize(("words", "command"), COMMANDS, ids=[" ".join(words) for words, _ in COMMANDS])
def test_command_has_help_example_json_option_and_documented_parameters(
    words: tuple[str, ...], command: Any
) -> None:
    """Help, an example that begins with the command, `--json`, and a sentence for every parameter."""
    assert "Usage" in run_comity(*words, "--help").output
    assert f"[cyan]comity {' '.join(words)}" in command.epilog
    assert "Exit status" in command.epilog
    options = {option for parameter in command.params for option in parameter.opts}
    assert "--json" in options
    mute = [parameter.name for parameter in command.params if not getattr(parameter, "help", None)]
    assert mute == []
    assert len(command.help) > 20
    for example in re.findall(r"\[cyan\](comity .*)\[/cyan\]", command.epilog):
        if not example.startswith(f"comity {' '.join(words)} "):
            continue
        used = set(re.findall(r"(?<= )--[a-z-]+", example))
        assert used <= options, example


def test_options_are_built_only_for_invoked_command() -> None:
    group = create_command_group()
    below = create_command_group("node")
    group.add_typer(below)
    for name in ("start", "stop"):

        @below.command(name)
        def act(home: str = "") -> None:
            """Act on a node."""

    stub_unused_commands(group, ["node", "stop", "--json"])
    built: Any = typer.main.get_command(group)
    commands = built.commands["node"].commands
    assert {name: len(listed.params) for name, listed in commands.items()} == {"start": 0, "stop": 1}
    assert commands["start"].help == "Act on a node."


@pytest.mark.slow
def test_help_imports_no_heavy_modules() -> None:
    """What it costs is measured in test_packaging, by what draws it: a limit in seconds is of one machine."""
    program = """
import sys
from comity.node.cli import main
sys.argv = ["comity", "--help"]
try:
    main()
except SystemExit:
    pass
heavy = {"cedarpy", "cryptography", "dagster", "hypercorn", "libp2p", "nacl", "starlette", "trio"}
heavy |= {"comity.node.client.step_schemas", "comity.protocol.bodies.governance"}
print(sorted(heavy & set(sys.modules)), file=sys.stderr)
"""
    done = subprocess.run(
        [*PYTHON, "-c", program], capture_output=True, text=True, check=True, env=build_clean_environment()
    )
    assert "coalition" in done.stdout
    assert done.stderr.strip() == "[]"


@pytest.mark.slow
def test_missing_node_extra_error_suggests_pip_install(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH]
    program = (
        "import sys; sys.modules['trio'] = None; sys.modules['structlog'] = None;"
        " from comity.node.cli import main; sys.argv[0] = 'comity'; main()"
    )

    def run(*words: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*PYTHON, "-c", program, *map(str, words)],
            capture_output=True,
            text=True,
            check=False,
            env=build_clean_environment(),
        )

    done = run("node", "start", "--home", home.path)
    assert done.returncode == 2
    assert "pip install '/path/to/comity[node]'" in done.stderr
    assert "Traceback" not in done.stderr
    # What needs none of them works without.
    assert run("coalition", "show", "--home", home.path, "--json").returncode == 0


def test_single_member_status_does_not_mention_other_members() -> None:
    assert "other member" not in _explain_not_voting(0)
    assert "records from 1 other member." in _explain_not_voting(1)


def test_single_member_node_does_not_require_libp2p(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It comes with the extra `dagster`, which needs no compiler."""
    alone = read_node_directory(create_coalition(place / "1", (NORTH,))[NORTH])
    with_partner = read_node_directory(create_coalition(place / "2", (NORTH, SOUTH))[NORTH])
    assert select_transport_factory(alone) is create_libp2p_transport
    monkeypatch.setitem(sys.modules, "libp2p", None)
    assert isinstance(select_transport_factory(alone)(alone, None), NullTransport)
    assert select_transport_factory(with_partner) is create_libp2p_transport


# Founding by the commands


def site(place: Path) -> tuple[str, ...]:
    run_comity("policy", "template", place / "site")
    return (
        *("--taxonomy", str(place / "site/taxonomy.toml")),
        *("--policy", str(place / "site/policy.toml")),
    )


@pytest.mark.slow
def test_commands_create_coalition_from_scratch(place: Path) -> None:
    for number, member in enumerate(FOUR_MEMBERS):
        said = run_comity(
            *("node", "init", "--member", member, "--listen", f"127.0.0.1:{4001 + number}", "--json"),
            place / member,
        ).json
        assert (said["member"], said["addresses"]) == (member, [f"/ip4/127.0.0.1/tcp/{4001 + number}"])
    cards = [word for member in FOUR_MEMBERS for word in ("--card", str(place / member / "card.toml"))]
    file = place / "coalition.toml"
    drafter, *others = FOUR_MEMBERS
    said = run_comity(
        *("coalition", "new", "--name", "study", "--home", place / drafter, *cards, *site(place)),
        *("--publisher", SOUTH, "--out", file, "--json"),
    ).json
    assert (said["state"], said["unsigned"]) == ("draft", sorted(others))
    assert "tolerates 1 member" in said["tolerance"]
    shown = run_comity("coalition", "show", file)
    assert "Waiting for signatures from" in shown.output
    join = ("coalition", "join", file, "--home")
    refused = run_comity(*join, place / drafter, "--json", status=1)
    assert refused.json["error"]["code"] == "epoch_unsigned"
    assert (
        f"epoch 0 is not active yet, because {', '.join(sorted(others))} have not signed it" in refused.errors
    )
    for member in others:
        run_comity("coalition", "sign", file, "--home", place / member)
    said = run_comity("coalition", "show", file, "--json").json
    assert said["complete"]
    assert "The file is complete" in run_comity("coalition", "show", file).output
    fingerprint = said["fingerprint"]
    wrong = run_comity(*join, place / drafter, "--fingerprint", "0" * 64, status=1)
    assert "Don't join" in wrong.errors
    assert not (place / drafter / "roots.toml").exists()
    for member in FOUR_MEMBERS:
        joined = run_comity(*join, place / member, "--fingerprint", fingerprint[:32], "--json").json
        assert joined["node_told"] is False
    pins = {(place / member / "roots.toml").read_text() for member in FOUR_MEMBERS}
    assert len(pins) == 1
    assert fingerprint in pins.pop()


@pytest.mark.slow
def test_commands_draft_sign_and_join_next_epoch(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    run_comity("node", "init", "--member", "uni.example", "--listen", "127.0.0.1:4009", place / "uni")
    file = place / "next.toml"
    said = run_comity(
        *("coalition", "admit", place / "uni/card.toml", "--home", homes[NORTH].path, "--out", file, "--json")
    ).json
    assert (said["draft"], said["unsigned"]) == (1, [SOUTH, "uni.example"])
    assert "Fingerprint" not in run_comity("coalition", "show", file).output
    for home in (homes[SOUTH].path, place / "uni"):
        run_comity("coalition", "sign", file, "--home", home)
    for home in (homes[NORTH].path, homes[SOUTH].path, place / "uni"):
        assert run_comity("coalition", "join", file, "--home", home, "--json").json["epoch"] == 1
    # Another policy is another epoch.
    site(place)
    said = run_comity(
        *("policy", "publish", place / "site/policy.toml", "--home", homes[NORTH].path),
        *("--taxonomy", place / "site/taxonomy.toml", "--out", place / "policy.toml", "--json"),
    ).json
    assert (said["epoch"], said["complete"]) == (2, False)


def test_policy_lint_accepts_valid_policy_and_reports_errors(place: Path) -> None:
    site(place)
    policy = place / "site/policy.toml"
    rules = place / "site/policy.cedar"
    taxonomy = place / "site/taxonomy.toml"
    assert run_comity("policy", "lint", policy, "--taxonomy", taxonomy, "--json").json["problems"] == []
    assert run_comity("policy", "lint", rules).output.endswith("0 errors, 0 warnings.\n")
    classes = run_comity("taxonomy", "check", taxonomy, "--json").json
    assert [each["name"] for each in classes] == [
        "data-steward",
        "data-protection-officer",
        "agent",
        "production",
    ]
    rules.write_text(rules.read_text().replace("@reason", "@reson"))
    said = run_comity("policy", "lint", policy, status=1)
    assert re.search(r"policy\.cedar:\d+:\d+: error: .*@?reason", said.output)
    assert run_comity("policy", "lint", policy, "--json", status=1).json["errors"] >= 1
    assert "comity policy lint" in run_comity(
        *("coalition", "new", "--name", "x", "--card", _card(place), *("--taxonomy", taxonomy)),
        *("--policy", policy, "--home", place / "n", "--out", place / "c.toml"),
        status=2,
    ).errors  # fmt: skip
    again = run_comity("policy", "template", place / "site", status=2)
    assert "taxonomy.toml" in again.errors


def _card(place: Path) -> Path:
    run_comity("node", "init", "--member", NORTH, place / "n")
    return place / "n/card.toml"


# Keys, credentials, tickets


def test_delegated_credential_can_only_narrow_permissions(place: Path) -> None:
    """The chain of an operator and an agent, in files, without any node."""
    home = create_coalition(place, (NORTH,))[NORTH].path
    operator = place / "op.pem"
    agent = place / "agent.pem"
    for key in (operator, agent):
        assert run_comity("key", "new", key, "--json").json["public"] == str(get_public_key_path(key))
    assert "never overwrites" in run_comity("key", "new", agent, status=2).errors
    above = place / "op.bin"
    below = place / "agent.bin"
    said = run_comity(
        *("credential", "issue", "--subject", "operator/7f3a", "--kind", "person", "--home", home),
        *("--public", get_public_key_path(operator), "--class", "data-steward", "--class", "agent"),
        *("--asset", "drafts/**", "--asset", "released", "--purpose", "care"),
        *("--delegations", "1", "--out", above, "--json"),
    ).json
    assert said["published"] is False
    body: Any = decode_body(decode_record(above.read_bytes()))
    assert body.subject == f"spiffe://{NORTH}/operator/7f3a"
    assert body.assets == (f"{NORTH}/drafts/**", f"{NORTH}/released")

    def delegate(*words: str, status: int) -> CommandResult:
        return run_comity(
            *("credential", "issue", "--subject", "agent/a1", "--kind", "agent", "--home", home),
            *(
                "--public",
                get_public_key_path(agent),
                "--class",
                "agent",
                "--under",
                above,
                "--key",
                operator,
            ),
            *("--out", below, *words),
            status=status,
        )

    assert "assets" in delegate("--asset", "pooled", "--purpose", "care", status=2).errors
    assert "purposes" in delegate("--asset", "released", status=2).errors
    within = ("--asset", "released", "--purpose", "care")
    assert "actions" in delegate(*within, "--action", "approve", status=2).errors
    assert "delegations" in delegate(*within, "--delegations", "1", status=2).errors
    delegate(*within, "--days", "400", status=0)
    record = decode_record(below.read_bytes())
    narrowed: Any = decode_body(record)
    assert record.header.authority == decode_record(above.read_bytes()).id
    assert narrowed.not_after == body.not_after

    ticket = place / "ticket.bin"
    said = run_comity(
        *("ticket", "--key", agent, "--credential", below, "--run", "run-1", "--job", "study"),
        *("--asset", "released", "--out", ticket, "--json"),
    ).json
    signed = decode_record(ticket.read_bytes())
    assert (said["ticket"], said["credential"]) == (signed.id.hex(), record.id.hex())
    assert signed.header.kind == "launch_ticket"
    wrong = run_comity(
        *("ticket", "--key", operator, "--credential", below, "--run", "r", "--job", "j", "--asset", "x"),
        *("--out", ticket),
        status=2,
    )
    assert "doesn't match the credential" in wrong.errors
    revocation = place / "revocation.bin"
    run_comity(
        *("credential", "revoke", below, "--under", above, "--key", operator, "--home", home),
        *("--out", revocation),
    )
    assert decode_record(revocation.read_bytes()).header.subject == (record.id,)
    shown = run_comity("record", "show", revocation, "--json").json
    assert (shown["kind"], shown["body"]["reason"]) == ("revocation", "withdrawn")


@pytest.mark.mostly_slow(7)
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--node-key", "--kind", "person"), "People and agents need their own keys"),
        (("--kind", "automation"), "exactly one of --public FILE"),
        (("--node-key", "--kind", "automation", "--under", "x"), "--under and --key must be used together"),
        (("--node-key", "--kind", "automation", "--class", "Not A Class"), "Classes must be names"),
        (("--node-key", "--kind", "automation", "--realm", "staging"), "preview/NAME"),
        (("--node-key", "--kind", "automation", "--asset", "a//b"), "Invalid asset pattern"),
        (("--node-key", "--kind", "automation", "--asset", "monthly*"), "Invalid asset pattern"),
    ],
)
def test_invalid_credential_is_not_signed(place: Path, words: tuple[str, ...], said: str) -> None:
    home = create_coalition(place, (NORTH,))[NORTH].path
    out = place / "c.bin"
    issue = ("credential", "issue", "--subject", "node/n1", "--class", "agent")
    assert said in run_comity(*issue, "--home", home, "--out", out, *words, status=2).errors
    assert not out.exists()


def test_credential_subject_rejects_other_organization_and_personal_name() -> None:
    assert qualify_subject(NORTH, "operator/1") == f"spiffe://{NORTH}/operator/1"
    with pytest.raises(ConfigError, match="doesn't belong to"):
        qualify_subject(NORTH, f"spiffe://{SOUTH}/operator/1")
    with pytest.raises(ConfigError, match="doesn't contain a person's name"):
        qualify_subject(NORTH, "Jane Doe")


def test_publish_commands_write_records_to_output_file(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH].path
    out = place / "r.bin"

    def body(*words: str) -> Any:
        out.unlink(missing_ok=True)
        run_comity(*words, "--home", home, "--out", out)
        return decode_body(decode_record(out.read_bytes()))

    release = body("transition", "publish", "--asset", "institute.example/survival")
    assert (release.type, release.asset) == ("release", "institute.example/survival")
    policy = body("owner-policy", "publish", "--consent", "released=standing:90", "--consent", "*=live")
    assert [(c.data_class, c.mode, bool(c.until)) for c in policy.consents] == [
        ("*", "live", False),
        ("released", "standing", True),
    ]
    first = decode_record(out.read_bytes()).header.number
    body("owner-policy", "publish", "--consent", "*=live")
    assert decode_record(out.read_bytes()).header.number > first
    values = body("reference", "publish", "--distributions", "ab" * 32, "--code", "cd" * 32)
    assert (values.distributions, values.code) == ((bytes.fromhex("ab" * 32),), (bytes.fromhex("cd" * 32),))
    for wrong in ("released", "released=maybe", "released=standing:0", "released=live:3", "Not=live"):
        assert "--consent" in run_comity(
            "owner-policy", "publish", "--consent", wrong, "--home", home, "--out", out, status=2
        ).errors  # fmt: skip


def test_encrypted_key_reads_passphrase_from_file(place: Path) -> None:
    secret = place / "secret"
    secret.write_text("correct horse\n")
    secret.chmod(0o600)
    key = place / "op.pem"
    run_comity("key", "new", key, "--encrypt", "--passphrase-file", secret)
    home = create_coalition(place, (NORTH,))[NORTH]
    credential, _ = sign_credential(
        create_signing_context(home),
        CredentialOptions("operator/1", "person", ("agent",), public=get_public_key_path(key)),
    )
    (place / "c.bin").write_bytes(credential.to_bytes())
    holder = ("--key", key, "--credential", place / "c.bin")
    words = ("ticket", *holder, "--run", "r", "--job", "j", "--asset", "x", "--out", place / "t.bin")
    assert "--passphrase-file" in run_comity(*words, status=2).errors
    run_comity(*words, "--passphrase-file", secret)
    secret.chmod(0o644)
    assert "chmod 600" in run_comity(*words, "--passphrase-file", secret, status=2).errors


# Verifying


@pytest.fixture(scope="module")
def story() -> PooledScenario:
    return PooledScenario.build()


@pytest.fixture
def bundle(story: PooledScenario, tmp_path: Path) -> tuple[Path, Path]:
    """A bundle and the roots that fit it."""
    roots = tmp_path / "roots.toml"
    roots.write_text(format_roots(story.roots()))
    path = tmp_path / "pool.bundle"
    path.write_bytes(story.export_lineage_bundle().to_bytes())
    return path, roots


def test_verify_lists_membership_changes_since_roots(tmp_path: Path) -> None:
    bundle, newest = build_bundle_after_two_ballots()
    (tmp_path / "b.bundle").write_bytes(bundle.to_bytes())
    earlier = msgspec.structs.replace(newest, epoch_number=0, epoch=newest.coalition)
    (tmp_path / "roots.toml").write_text(format_roots(earlier))
    words = ("verify", tmp_path / "b.bundle", "--roots", tmp_path / "roots.toml")
    assert f"): {EAST} joined; {BOARD} left\n" in run_comity(*words).output
    (changed,) = run_comity(*words, "--json").json["members_changed"]
    assert (changed["epoch"], changed["joined"], changed["new_keys"]) == (1, [EAST], [])


@pytest.mark.slow
def test_verify_accepts_valid_bundle_and_checks_fingerprint(bundle: tuple[Path, Path]) -> None:
    path, roots = bundle
    said = run_comity("verify", path, "--roots", roots, "--json").json
    # The world of the tests judges by an engine of its own.
    assert (said["verified"], said["level"], said["cosigned"]) == (True, "signed", False)
    assert said["kinds"]["actuation"] == 5
    assert said["targets"][0]["asset"].endswith("/plain/pool")
    assert said["fingerprint"] in roots.read_text()
    text = run_comity("verify", path, "--roots", roots).output
    for words in (said["fingerprint"], "Level: signed", "Not cosigned", "5 materialization records"):
        assert words in text
    run_comity("verify", path, "--roots", roots, "--fingerprint", said["fingerprint"][:32])
    wrong = run_comity("verify", path, "--roots", roots, "--fingerprint", "ab" * 32, "--json", status=1)
    assert "does not match the one you provided" in wrong.errors
    assert wrong.json["error"]["code"] == "roots_other"
    for short in ("", " ", said["fingerprint"][:1], said["fingerprint"][:31]):
        refused = run_comity("verify", path, "--roots", roots, "--fingerprint", short, "--json", status=2)
        assert "Invalid fingerprint" in refused.json["error"]["message"]


def test_failed_verification_exits_with_status_1(bundle: tuple[Path, Path], story: PooledScenario) -> None:
    path, roots = bundle
    data = path.read_bytes()
    for position in range(300, len(data), len(data) // 7):
        changed = bytearray(data)
        changed[position] ^= 0x40
        path.write_bytes(changed)
        said = run_comity("verify", path, "--roots", roots, "--json", status=1)
        assert said.json["error"]["message"]
    path.write_bytes(data[:-1])
    run_comity("verify", path, "--roots", roots, status=1)
    path.write_bytes(data)
    assert "absent" in run_comity("verify", path.parent / "absent", "--roots", roots, status=2).errors
    text = roots.read_text().replace(story.roots().coalition.hex(), "ab" * 32)
    roots.write_text(text)
    said = run_comity("verify", path, "--roots", roots, "--json", status=1)
    assert said.json["error"]["code"] == "roots_other"
    roots.write_text("nonsense = 1\n")
    assert "nonsense" in run_comity("verify", path, "--roots", roots, status=2).errors


@pytest.mark.slow
def test_verify_works_without_node_directory_or_node(bundle: tuple[Path, Path]) -> None:
    path, roots = bundle
    done = subprocess.run(
        [*PYTHON, "-m", "comity.node.cli", "verify", str(path), "--roots", str(roots), "--json"],
        capture_output=True,
        text=True,
        check=True,
        env={"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"},
        cwd="/",
    )
    assert json.loads(done.stdout)["verified"]
