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


def iter_commands() -> Iterator[tuple[tuple[str, ...], Any]]:
    """Every command with the words that call it."""

    def walk(command_path: tuple[str, ...], command: Any) -> Iterator[tuple[tuple[str, ...], Any]]:
        below = getattr(command, "commands", None)
        if below is None:
            yield command_path, command
            return
        for name, subcommand in below.items():
            yield from walk((*command_path, name), subcommand)

    yield from walk((), typer.main.get_command(app))


COMMANDS = [(command_path, command) for command_path, command in iter_commands() if not command.hidden]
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
    expected_commands = {" ".join(entry.split()) for entry in PROMISED.split("|")}
    assert expected_commands <= {" ".join(command_path) for command_path, _ in COMMANDS}


def test_each_command_is_defined_in_module_named_after_it() -> None:
    for command_path, command in COMMANDS:
        module = command.callback.__module__.rpartition(".")[2]
        name = command_path[0].replace("-", "_")
        assert module == name or module.startswith(f"{name}_"), command_path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command_path", "command"), COMMANDS, ids=[" ".join(command_path) for command_path, _ in COMMANDS]
)
def test_command_has_help_example_json_option_and_documented_parameters(
    command_path: tuple[str, ...], command: Any
) -> None:
    """Help, an example that begins with the command, `--json`, and a sentence for every parameter."""
    assert "Usage" in run_comity(*command_path, "--help").output
    assert f"[cyan]comity {' '.join(command_path)}" in command.epilog
    assert "Exit status" in command.epilog
    options = {option for parameter in command.params for option in parameter.opts}
    assert "--json" in options
    undocumented_parameters = [
        parameter.name for parameter in command.params if not getattr(parameter, "help", None)
    ]
    assert undocumented_parameters == []
    assert len(command.help) > 20
    for example in re.findall(r"\[cyan\](comity .*)\[/cyan\]", command.epilog):
        if not example.startswith(f"comity {' '.join(command_path)} "):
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
heavy |= {"httpx", "tomlkit", "comity.node.client.step_schemas", "comity.protocol.bodies.governance"}
print(sorted(heavy & set(sys.modules)), file=sys.stderr)
"""
    process = subprocess.run(
        [*PYTHON, "-c", program], capture_output=True, text=True, check=True, env=build_clean_environment()
    )
    assert "coalition" in process.stdout
    assert process.stderr.strip() == "[]"


@pytest.mark.slow
def test_missing_node_extra_error_suggests_pip_install(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    program = (
        "import sys; sys.modules['trio'] = None; sys.modules['structlog'] = None;"
        " from comity.node.cli import main; sys.argv[0] = 'comity'; main()"
    )

    def run(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*PYTHON, "-c", program, *map(str, arguments)],
            capture_output=True,
            text=True,
            check=False,
            env=build_clean_environment(),
        )

    process = run("node", "start", "--home", home.path)
    assert process.returncode == 2
    assert f"scripts/_uv pip install --python {sys.executable} '.[node]'" in process.stderr
    assert "Traceback" not in process.stderr
    # What needs none of them works without.
    assert run("coalition", "show", "--home", home.path, "--json").returncode == 0


def test_single_member_status_does_not_mention_other_members() -> None:
    assert "other member" not in _explain_not_voting(0)
    assert "records from 1 other member." in _explain_not_voting(1)


def test_single_member_node_does_not_require_libp2p(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It comes with the extra `dagster`, which needs no compiler."""
    solo_node_contents = read_node_directory(create_coalition(temp_dir / "1", (NORTH,))[NORTH])
    with_partner = read_node_directory(create_coalition(temp_dir / "2", (NORTH, SOUTH))[NORTH])
    assert select_transport_factory(solo_node_contents) is create_libp2p_transport
    monkeypatch.setitem(sys.modules, "libp2p", None)
    assert isinstance(select_transport_factory(solo_node_contents)(solo_node_contents, None), NullTransport)
    assert select_transport_factory(with_partner) is create_libp2p_transport


# Founding by the commands


def create_site_options(directory: Path) -> tuple[str, ...]:
    run_comity("policy", "template", directory / "site")
    return (
        *("--taxonomy", str(directory / "site/taxonomy.toml")),
        *("--policy", str(directory / "site/policy.toml")),
    )


@pytest.mark.slow
def test_commands_create_coalition_from_scratch(temp_dir: Path) -> None:
    for number, member in enumerate(FOUR_MEMBERS):
        command_result = run_comity(
            *("node", "init", "--member", member, "--listen", f"127.0.0.1:{4001 + number}", "--json"),
            temp_dir / member,
        ).json
        assert (command_result["member"], command_result["addresses"]) == (
            member,
            [f"/ip4/127.0.0.1/tcp/{4001 + number}"],
        )
    cards = [word for member in FOUR_MEMBERS for word in ("--card", str(temp_dir / member / "card.toml"))]
    file = temp_dir / "coalition.toml"
    drafter, *others = FOUR_MEMBERS
    command_result = run_comity(
        *(
            "coalition",
            "new",
            "--name",
            "study",
            "--home",
            temp_dir / drafter,
            *cards,
            *create_site_options(temp_dir),
        ),
        *("--publisher", SOUTH, "--out", file, "--json"),
    ).json
    assert (command_result["state"], command_result["unsigned"]) == ("draft", sorted(others))
    assert "tolerates 1 member" in command_result["tolerance"]
    result = run_comity("coalition", "show", file)
    assert "Waiting for signatures from" in result.output
    join = ("coalition", "join", file, "--home")
    refused = run_comity(*join, temp_dir / drafter, "--json", status=1)
    assert refused.json["error"]["code"] == "epoch_unsigned"
    assert (
        f"epoch 0 is not active yet, because {', '.join(sorted(others))} have not signed it" in refused.errors
    )
    for member in others:
        run_comity("coalition", "sign", file, "--home", temp_dir / member)
    command_result = run_comity("coalition", "show", file, "--json").json
    assert command_result["complete"]
    assert "The file is complete" in run_comity("coalition", "show", file).output
    fingerprint = command_result["fingerprint"]
    failure = run_comity(*join, temp_dir / drafter, "--fingerprint", "0" * 64, status=1)
    assert "Don't join" in failure.errors
    assert not (temp_dir / drafter / "roots.toml").exists()
    for member in FOUR_MEMBERS:
        joined = run_comity(*join, temp_dir / member, "--fingerprint", fingerprint[:32], "--json").json
        assert joined["node_told"] is False
    roots_texts = {(temp_dir / member / "roots.toml").read_text() for member in FOUR_MEMBERS}
    assert len(roots_texts) == 1
    assert fingerprint in roots_texts.pop()


@pytest.mark.slow
def test_commands_draft_sign_and_join_next_epoch(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    run_comity("node", "init", "--member", "uni.example", "--listen", "127.0.0.1:4009", temp_dir / "uni")
    file = temp_dir / "next.toml"
    result = run_comity(
        *(
            "coalition",
            "admit",
            temp_dir / "uni/card.toml",
            "--home",
            node_dirs[NORTH].path,
            "--out",
            file,
            "--json",
        )
    ).json
    assert (result["draft"], result["unsigned"]) == (1, [SOUTH, "uni.example"])
    assert "Fingerprint" not in run_comity("coalition", "show", file).output
    for home in (node_dirs[SOUTH].path, temp_dir / "uni"):
        run_comity("coalition", "sign", file, "--home", home)
    for home in (node_dirs[NORTH].path, node_dirs[SOUTH].path, temp_dir / "uni"):
        assert run_comity("coalition", "join", file, "--home", home, "--json").json["epoch"] == 1
    # Another policy is another epoch.
    create_site_options(temp_dir)
    result = run_comity(
        *("policy", "publish", temp_dir / "site/policy.toml", "--home", node_dirs[NORTH].path),
        *("--taxonomy", temp_dir / "site/taxonomy.toml", "--out", temp_dir / "policy.toml", "--json"),
        "--accept-loss",
    ).json
    assert (result["epoch"], result["complete"]) == (2, False)


def test_policy_lint_accepts_valid_policy_and_reports_errors(temp_dir: Path) -> None:
    create_site_options(temp_dir)
    policy = temp_dir / "site/policy.toml"
    rules = temp_dir / "site/policy.cedar"
    taxonomy = temp_dir / "site/taxonomy.toml"
    assert run_comity("policy", "lint", policy, "--taxonomy", taxonomy, "--json").json["problems"] == []
    assert run_comity("policy", "lint", rules).output.endswith("0 errors, 0 warnings.\n")
    classes = run_comity("taxonomy", "check", taxonomy, "--json").json
    assert [data_class["name"] for data_class in classes] == [
        "data-steward",
        "data-protection-officer",
        "agent",
        "production",
    ]
    rules.write_text(rules.read_text().replace("@reason", "@reson"))
    result = run_comity("policy", "lint", policy, status=1)
    assert re.search(r"policy\.cedar:\d+:\d+: error: .*@?reason", result.output)
    assert run_comity("policy", "lint", policy, "--json", status=1).json["errors"] >= 1
    assert "comity policy lint" in run_comity(
        *("coalition", "new", "--name", "x", "--card", _create_card(temp_dir), *("--taxonomy", taxonomy)),
        *("--policy", policy, "--home", temp_dir / "n", "--out", temp_dir / "c.toml"),
        status=2,
    ).errors  # fmt: skip
    second_result = run_comity("policy", "template", temp_dir / "site", status=2)
    assert "taxonomy.toml" in second_result.errors


def _create_card(directory: Path) -> Path:
    run_comity("node", "init", "--member", NORTH, directory / "n")
    return directory / "n/card.toml"


# Keys, credentials, tickets


def test_delegated_credential_can_only_narrow_permissions(temp_dir: Path) -> None:
    """The chain of an operator and an agent, in files, without any node."""
    home = create_coalition(temp_dir, (NORTH,))[NORTH].path
    operator = temp_dir / "op.pem"
    agent = temp_dir / "agent.pem"
    for key in (operator, agent):
        assert run_comity("key", "new", key, "--json").json["public"] == str(get_public_key_path(key))
    assert "never overwrites" in run_comity("key", "new", agent, status=2).errors
    above = temp_dir / "op.bin"
    below = temp_dir / "agent.bin"
    result = run_comity(
        *("credential", "issue", "--subject", "operator/7f3a", "--kind", "person", "--home", home),
        *("--public", get_public_key_path(operator), "--class", "data-steward", "--class", "agent"),
        *("--asset", "drafts/**", "--asset", "released", "--purpose", "care"),
        *("--delegations", "1", "--out", above, "--json"),
    ).json
    assert result["published"] is False
    body: Any = decode_body(decode_record(above.read_bytes()))
    assert body.subject == f"spiffe://{NORTH}/operator/7f3a"
    assert body.assets == (f"{NORTH}/drafts/**", f"{NORTH}/released")

    def delegate(*arguments: str, status: int) -> CommandResult:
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
            *("--out", below, *arguments),
            status=status,
        )

    assert "assets" in delegate("--asset", "pooled", "--purpose", "care", status=2).errors
    assert "purposes" in delegate("--asset", "released", status=2).errors
    within = ("--asset", "released", "--purpose", "care")
    assert "actions" in delegate(*within, "--action", "approve", status=2).errors
    assert "delegations" in delegate(*within, "--delegations", "1", status=2).errors
    delegate(*within, "--days", "400", status=0)
    record = decode_record(below.read_bytes())
    narrowed_body: Any = decode_body(record)
    assert record.header.authority == decode_record(above.read_bytes()).id
    assert narrowed_body.not_after == body.not_after

    ticket = temp_dir / "ticket.bin"
    result = run_comity(
        *("ticket", "--key", agent, "--credential", below, "--run", "run-1", "--job", "study"),
        *("--asset", "released", "--out", ticket, "--json"),
    ).json
    signed = decode_record(ticket.read_bytes())
    assert (result["ticket"], result["credential"]) == (signed.id.hex(), record.id.hex())
    assert signed.header.kind == "launch_ticket"
    failure = run_comity(
        *("ticket", "--key", operator, "--credential", below, "--run", "r", "--job", "j", "--asset", "x"),
        *("--out", ticket),
        status=2,
    )
    assert "doesn't match the credential" in failure.errors
    revocation = temp_dir / "revocation.bin"
    run_comity(
        *("credential", "revoke", below, "--under", above, "--key", operator, "--home", home),
        *("--out", revocation),
    )
    assert decode_record(revocation.read_bytes()).header.subject == (record.id,)
    record_view = run_comity("record", "show", revocation, "--json").json
    assert (record_view["kind"], record_view["body"]["reason"]) == ("revocation", "withdrawn")


@pytest.mark.mostly_slow(7)
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--node-key", "--kind", "person"), "People and agents need their own keys"),
        (("--kind", "automation"), "exactly one of --public FILE"),
        (("--node-key", "--kind", "automation", "--under", "x"), "--under and --key must be used together"),
        (("--node-key", "--kind", "automation", "--class", "Not A Class"), "Classes must be names"),
        (("--node-key", "--kind", "automation", "--environment", "staging"), "preview/NAME"),
        (("--node-key", "--kind", "automation", "--asset", "a//b"), "Invalid asset pattern"),
        (("--node-key", "--kind", "automation", "--asset", "monthly*"), "Invalid asset pattern"),
    ],
)
def test_invalid_credential_is_not_signed(temp_dir: Path, arguments: tuple[str, ...], message: str) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH].path
    out = temp_dir / "c.bin"
    issue_arguments = ("credential", "issue", "--subject", "node/n1", "--class", "agent")
    assert message in run_comity(*issue_arguments, "--home", home, "--out", out, *arguments, status=2).errors
    assert not out.exists()


def test_credential_subject_rejects_other_organization_and_personal_name() -> None:
    assert qualify_subject(NORTH, "operator/1") == f"spiffe://{NORTH}/operator/1"
    with pytest.raises(ConfigError, match="doesn't belong to"):
        qualify_subject(NORTH, f"spiffe://{SOUTH}/operator/1")
    with pytest.raises(ConfigError, match="doesn't contain a person's name"):
        qualify_subject(NORTH, "Jane Doe")


def test_publish_commands_write_records_to_output_file(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH].path
    out = temp_dir / "r.bin"

    def read_body(*arguments: str) -> Any:
        out.unlink(missing_ok=True)
        run_comity(*arguments, "--home", home, "--out", out)
        return decode_body(decode_record(out.read_bytes()))

    release = read_body("transition", "publish", "--asset", "institute.example/survival", "--accept-loss")
    assert (release.type, release.asset) == ("release", "institute.example/survival")
    policy = read_body("owner-policy", "publish", "--consent", "released=standing:90", "--consent", "*=live")
    assert [(c.data_class, c.mode, bool(c.until)) for c in policy.consents] == [
        ("*", "live", False),
        ("released", "standing", True),
    ]
    first = decode_record(out.read_bytes()).header.number
    read_body("owner-policy", "publish", "--consent", "*=live")
    assert decode_record(out.read_bytes()).header.number > first
    values = read_body("reference", "publish", "--distributions", "ab" * 32, "--code", "cd" * 32)
    assert (values.distributions, values.code) == ((bytes.fromhex("ab" * 32),), (bytes.fromhex("cd" * 32),))
    for consent in ("released", "released=maybe", "released=standing:0", "released=live:3", "Not=live"):
        assert "--consent" in run_comity(
            "owner-policy", "publish", "--consent", consent, "--home", home, "--out", out, status=2
        ).errors  # fmt: skip


def test_encrypted_key_reads_passphrase_from_file(temp_dir: Path) -> None:
    secret = temp_dir / "secret"
    secret.write_text("correct horse\n")
    secret.chmod(0o600)
    key = temp_dir / "op.pem"
    run_comity("key", "new", key, "--encrypt", "--passphrase-file", secret)
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    credential, _ = sign_credential(
        create_signing_context(home),
        CredentialOptions("operator/1", "person", ("agent",), public=get_public_key_path(key)),
    )
    (temp_dir / "c.bin").write_bytes(credential.to_bytes())
    holder = ("--key", key, "--credential", temp_dir / "c.bin")
    arguments = ("ticket", *holder, "--run", "r", "--job", "j", "--asset", "x", "--out", temp_dir / "t.bin")
    assert "--passphrase-file" in run_comity(*arguments, status=2).errors
    run_comity(*arguments, "--passphrase-file", secret)
    secret.chmod(0o644)
    assert "chmod 600" in run_comity(*arguments, "--passphrase-file", secret, status=2).errors


# Verifying


@pytest.fixture(scope="module")
def scenario() -> PooledScenario:
    return PooledScenario.build()


@pytest.fixture
def bundle(scenario: PooledScenario, tmp_path: Path) -> tuple[Path, Path]:
    """A bundle and the roots that fit it."""
    roots = tmp_path / "roots.toml"
    roots.write_text(format_roots(scenario.roots()))
    path = tmp_path / "pool.bundle"
    path.write_bytes(scenario.export_lineage_bundle().to_bytes())
    return path, roots


def test_verify_lists_membership_changes_since_roots(tmp_path: Path) -> None:
    bundle, newest = build_bundle_after_two_ballots()
    (tmp_path / "b.bundle").write_bytes(bundle.to_bytes())
    earlier = msgspec.structs.replace(newest, epoch_number=0, epoch=newest.coalition)
    (tmp_path / "roots.toml").write_text(format_roots(earlier))
    arguments = ("verify", tmp_path / "b.bundle", "--roots", tmp_path / "roots.toml")
    assert f"): {EAST} joined; {BOARD} left\n" in run_comity(*arguments).output
    (changed,) = run_comity(*arguments, "--json").json["members_changed"]
    assert (changed["epoch"], changed["joined"], changed["new_keys"]) == (1, [EAST], [])


@pytest.mark.slow
def test_verify_accepts_valid_bundle_and_checks_fingerprint(bundle: tuple[Path, Path]) -> None:
    path, roots = bundle
    result = run_comity("verify", path, "--roots", roots, "--json").json
    # The world of the tests judges by an engine of its own.
    assert (result["verified"], result["level"], result["cosigned"]) == (True, "signed", False)
    assert result["kinds"]["actuation"] == 5
    assert result["targets"][0]["asset"].endswith("/plain/pool")
    assert result["fingerprint"] in roots.read_text()
    text = run_comity("verify", path, "--roots", roots, "--verbose").output
    for fragment in (result["fingerprint"], "Level: signed", "Not cosigned", "5 materialization records"):
        assert fragment in text
    run_comity("verify", path, "--roots", roots, "--fingerprint", result["fingerprint"][:32])
    failure = run_comity("verify", path, "--roots", roots, "--fingerprint", "ab" * 32, "--json", status=1)
    assert "does not match the one you provided" in failure.errors
    assert failure.json["error"]["code"] == "roots_other"
    for short_fingerprint in ("", " ", result["fingerprint"][:1], result["fingerprint"][:31]):
        refused = run_comity(
            "verify", path, "--roots", roots, "--fingerprint", short_fingerprint, "--json", status=2
        )
        assert "Invalid fingerprint" in refused.json["error"]["message"]


def test_failed_verification_exits_with_status_1(bundle: tuple[Path, Path], scenario: PooledScenario) -> None:
    path, roots = bundle
    data = path.read_bytes()
    for position in range(300, len(data), len(data) // 7):
        changed = bytearray(data)
        changed[position] ^= 0x40
        path.write_bytes(changed)
        result = run_comity("verify", path, "--roots", roots, "--json", status=1)
        assert result.json["error"]["message"]
    path.write_bytes(data[:-1])
    run_comity("verify", path, "--roots", roots, status=1)
    path.write_bytes(data)
    assert "absent" in run_comity("verify", path.parent / "absent", "--roots", roots, status=2).errors
    text = roots.read_text().replace(scenario.roots().coalition.hex(), "ab" * 32)
    roots.write_text(text)
    result = run_comity("verify", path, "--roots", roots, "--json", status=1)
    assert result.json["error"]["code"] == "roots_other"
    roots.write_text("nonsense = 1\n")
    assert "nonsense" in run_comity("verify", path, "--roots", roots, status=2).errors


@pytest.mark.slow
def test_verify_works_without_node_directory_or_node(bundle: tuple[Path, Path]) -> None:
    path, roots = bundle
    process = subprocess.run(
        [*PYTHON, "-m", "comity.node.cli", "verify", str(path), "--roots", str(roots), "--json"],
        capture_output=True,
        text=True,
        check=True,
        env={"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"},
        cwd="/",
    )
    assert json.loads(process.stdout)["verified"]
