"""Tests creating a coalition and verifying bundles with the CLI, as a first-time user would."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from comity.attestation.bundles.roots import format_roots, parse_roots
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.serialization.identifiers import sha256
from command_line import CommandResult, run_comity
from in_process_nodes import create_member
from lineage_scenarios import PooledScenario
from memory_coalition import NORTH, SOUTH

pytestmark = pytest.mark.slow_file

UNI = "uni.example"


@pytest.fixture
def node_dirs(temp_dir: Path) -> dict[str, NodeDirectory]:
    """Two members without a coalition, and a policy to start from."""
    run_comity("policy", "template", temp_dir / "site")
    return {member: create_member(temp_dir, member, listen="127.0.0.1:4001") for member in (NORTH, SOUTH)}


@pytest.fixture(scope="module")
def scenario() -> PooledScenario:
    return PooledScenario.build()


def draft_coalition(
    directory: Path, node_dirs: dict[str, NodeDirectory], *arguments: object, status: int = 0
) -> CommandResult:
    return run_comity(
        *("coalition", "new", "--name", "study", "--home", node_dirs[NORTH].path),
        *(word for home in node_dirs.values() for word in ("--card", home.card)),
        *("--taxonomy", directory / "site/taxonomy.toml", "--policy", directory / "site/policy.toml"),
        *("--out", directory / "co.toml", *arguments),
        status=status,
    )


def create_signed_coalition(directory: Path, node_dirs: dict[str, NodeDirectory]) -> Path:
    draft_coalition(directory, node_dirs)
    run_comity("coalition", "sign", directory / "co.toml", "--home", node_dirs[SOUTH].path)
    join_all(directory / "co.toml", node_dirs.values())
    return directory / "co.toml"


def join_all(file: Path, node_dirs: Iterable[NodeDirectory]) -> None:
    for home in node_dirs:
        run_comity("coalition", "join", file, "--home", home.path)


def replace_in_file(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))


@pytest.mark.quick
def test_single_member_draft_suggests_joining_instead_of_sending(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    assert f"Next, send {temp_dir / 'co.toml'} to {SOUTH}." in draft_coalition(temp_dir, node_dirs).output
    solo_node_dirs = {NORTH: node_dirs[NORTH]}
    text = draft_coalition(temp_dir, solo_node_dirs, "--force").output
    assert "The file is complete" in text
    assert "send" not in text
    assert (
        f"Next, activate the change:\n  comity coalition join {temp_dir / 'co.toml'} --home {node_dirs[NORTH].path}"
        in text
    )


# What is shown


def test_coalition_show_lists_governing_rules(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    draft_coalition(temp_dir, node_dirs, "--publisher", SOUTH)
    text = run_comity("coalition", "show", temp_dir / "co.toml").output
    for fragment in (
        "2 members, quorum of 2, tolerates 0 faulty members",
        f"Reference value publishers: {SOUTH}",
        "data-protection-officer",
        "quasi-identifiers  restrict  include",
        "*/patients  health",
        "inst: quasi_identifier, time: plain, status: plain",
        "survival_study",
        "Message for rule quasi-identifiers: Columns that could identify an individual are withheld.",
    ):
        assert fragment in text, fragment
    assert "when {" not in text
    assert (
        'when { resource.column_class == "quasi_identifier" };'
        in run_comity("coalition", "show", temp_dir / "co.toml", "--full").output
    )
    result = run_comity("coalition", "show", temp_dir / "co.toml", "--json").json
    assert [rule["id"] for rule in result["governance"]["policies"][0]["rules"]] == [
        "base",
        "base-columns",
        "quasi-identifiers",
        "irreversible",
    ]
    assert [(m["member"], m["signed"]) for m in result["members"]] == [(NORTH, True), (SOUTH, False)]
    # Who signs sees them first.
    signed = run_comity("coalition", "sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path).output
    assert signed.index("quasi-identifiers") < signed.index("The file is complete")
    # And of the home, too.
    join_all(temp_dir / "co.toml", node_dirs.values())
    assert "quasi-identifiers" in run_comity("coalition", "show", "--home", node_dirs[SOUTH].path).output


def test_signer_sees_diff_and_superseded_rules_are_not_active(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    create_signed_coalition(temp_dir, node_dirs)
    rules = temp_dir / "site/policy.cedar"
    replace_in_file(rules, '@mode("restrict")', '@mode("refuse")')
    rules.write_text(
        rules.read_text()
        + '@id("more") permit(principal, action == Action::"include", resource is Column);\n'
    )
    replace_in_file(temp_dir / "site/policy.toml", 'data_class = "health"', 'data_class = "raw"')
    file = temp_dir / "next.toml"
    arguments = (
        "policy",
        "publish",
        "--accept-loss",
        temp_dir / "site/policy.toml",
        "--home",
        node_dirs[NORTH].path,
        "--out",
        file,
    )
    published = run_comity(*arguments).output
    before = file.read_bytes()
    for text in (
        published,
        run_comity("coalition", "show", file).output,
        run_comity("coalition", "sign", file, "--accept-loss", "--home", node_dirs[SOUTH].path).output,
    ):
        assert "~ rule main/quasi-identifiers" in text
        assert '- @id("quasi-identifiers") @mode("restrict")' in text
        assert '+ @id("quasi-identifiers") @mode("refuse")' in text
        assert "+ rule main/more" in text
        assert "~ asset main/*/patients" in text
        assert "rule main/base" not in text
    assert file.read_bytes() != before
    join_all(file, node_dirs.values())
    result = run_comity("coalition", "show", "--home", node_dirs[NORTH].path, "--json").json
    assert result["policies"] == ["main"]
    assert [policy["rules"][2]["mode"] for policy in result["governance"]["policies"]] == ["refuse"]
    assert "restrict" not in run_comity("coalition", "show", "--home", node_dirs[NORTH].path, "--full").output


@pytest.mark.quick
def test_sign_rejects_draft_with_missing_policy(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    draft_coalition(temp_dir, node_dirs)
    file = temp_dir / "co.toml"
    full_file = read_coalition_file(file)
    incomplete_file = replace(
        full_file, records=tuple(r for r in full_file.records if r.header.kind != "policy")
    )
    write_coalition_file(file, incomplete_file)
    before = file.read_bytes()
    result = run_comity("coalition", "sign", file, "--home", node_dirs[SOUTH].path, status=2)
    assert "co.toml: The draft cannot be reviewed, because the file is missing policy " in result.errors
    assert file.read_bytes() == before
    assert "Cannot show policy " in run_comity("coalition", "show", file).output


# What is drafted


def test_draft_is_linted_against_taxonomy_and_classification(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    replace_in_file(temp_dir / "site/policy.cedar", '== "quasi_identifier"', '== "quasi_identifer"')
    output = draft_coalition(temp_dir, node_dirs).output
    assert "warning: " in output
    assert "quasi_identifer" in output
    run_comity("coalition", "sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path)
    join_all(temp_dir / "co.toml", node_dirs.values())
    # A class that was renamed in the classification, and not in the rules.
    rules = temp_dir / "site/policy.cedar"
    rules.write_text(
        rules.read_text().replace("quasi_identifer", "quasi_identifier")
        + '@id("approve") @mode("defer") @reason("approval_missing") @needs("approval(class=data-steward)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"released")\n'
        'unless { context.approvals.contains("data-steward") };\n'
    )
    replace_in_file(temp_dir / "site/policy.toml", 'data_class = "released"', 'data_class = "given"')
    arguments = (
        "policy",
        "publish",
        "--accept-loss",
        temp_dir / "site/policy.toml",
        "--home",
        node_dirs[NORTH].path,
    )
    output = run_comity(*arguments, "--out", temp_dir / "next.toml", "--json").json
    findings = [warning for warning in output["warnings"] if warning["code"] != "protection_lost"]
    assert ["released" in finding["message"] for finding in findings] == [True]
    assert "warning: " in run_comity(*arguments, "--out", temp_dir / "again.toml").output


def test_publish_rejects_unchanged_policy(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    create_signed_coalition(temp_dir, node_dirs)
    arguments = (
        "policy",
        "publish",
        "--accept-loss",
        temp_dir / "site/policy.toml",
        "--home",
        node_dirs[NORTH].path,
    )
    result = run_comity(*arguments, "--out", temp_dir / "next.toml", status=2)
    assert "these policies are already active" in result.errors
    assert not (temp_dir / "next.toml").exists()
    replace_in_file(temp_dir / "site/taxonomy.toml", "weight = 600000", "weight = 500000")
    run_comity(*arguments, "--taxonomy", temp_dir / "site/taxonomy.toml", "--out", temp_dir / "next.toml")


def test_overwriting_output_file_requires_force(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    file = create_signed_coalition(temp_dir, node_dirs)
    create_member(temp_dir, UNI)
    replace_in_file(temp_dir / "site/policy.cedar", '@mode("restrict")', '@mode("refuse")')
    out = temp_dir / "out.toml"
    home = ("--home", node_dirs[NORTH].path)
    out.write_text("mine\n")
    for arguments in (
        ("coalition", "admit", temp_dir / "uni/card.toml", *home),
        ("policy", "publish", "--accept-loss", temp_dir / "site/policy.toml", *home),
        ("coalition", "sign", file, *home),
        ("coalition", "roots", *home),
    ):
        assert "--force" in run_comity(*arguments, "--out", out, status=2).errors
        assert out.read_text() == "mine\n"
        run_comity(*arguments, "--out", out, "--force")
        assert out.read_text() != "mine\n"
        out.write_text("mine\n")
    assert "--force" in draft_coalition(temp_dir, node_dirs, status=2).errors


@pytest.mark.quick
def test_invalid_quorum_error_states_valid_range(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    result = draft_coalition(temp_dir, node_dirs, "--quorum", "3", status=2)
    assert "Invalid quorum 3 for 2 members. The quorum must be between 2" in result.errors


def test_draft_warns_about_loopback_only_addresses(temp_dir: Path) -> None:
    run_comity("policy", "template", temp_dir / "site")
    node_dirs = {
        NORTH: create_member(temp_dir, NORTH),
        SOUTH: create_member(temp_dir, SOUTH, listen="127.0.0.1:4001"),
    }
    warnings = draft_coalition(temp_dir, node_dirs, "--json").json["warnings"]
    assert [(warning["file"], warning["code"]) for warning in warnings] == [("addresses", "cannot_meet")]
    assert warnings[0]["message"].endswith("only if all nodes run on the same machine")
    # An unsigned member's node has no certificate, which is not said beside that it has not signed.
    text = run_comity("coalition", "show", temp_dir / "co.toml").output
    assert "Waiting for signatures" in text
    assert "No certificate yet" not in text


@pytest.mark.quick
def test_init_warns_if_member_name_is_not_a_domain(temp_dir: Path) -> None:
    result = run_comity("node", "init", "--member", "beta", temp_dir / "beta", "--json").json
    assert any("beta does not look like a domain" in note for note in result["notes"])
    assert run_comity("node", "init", "--json", status=2).json["error"]["code"] == "option_wrong"


def test_wrong_file_type_error_identifies_actual_type(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    file = create_signed_coalition(temp_dir, node_dirs)
    card = node_dirs[NORTH].card
    roots = node_dirs[NORTH].roots
    cases: tuple[tuple[tuple[object, ...], str], ...] = (
        (("coalition", "show", card), "card.toml: expected a coalition file, but this is a node card"),
        (("coalition", "show", roots), "roots.toml: expected a coalition file, but this is a roots file"),
        (
            ("coalition", "admit", temp_dir / "site/taxonomy.toml", "--home", node_dirs[NORTH].path),
            "taxonomy.toml: expected a node card, but this is a taxonomy file",
        ),
        (
            ("policy", "lint", temp_dir / "site/taxonomy.toml"),
            "expected a policy file, but this is a taxonomy",
        ),
        (
            ("taxonomy", "check", temp_dir / "site/policy.toml"),
            "expected a taxonomy file, but this is a policy",
        ),
        (("verify", file, "--roots", file), "co.toml: expected a roots file, but this is a coalition file"),
    )
    for command, message in cases:
        assert message in run_comity(*command, status=2).errors


# A failed command changes nothing


def test_join_rejects_short_or_mismatched_fingerprint(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    """A swapped file whose fingerprint only begins alike, or a variable that was never set."""
    draft_coalition(temp_dir, node_dirs)
    file = temp_dir / "co.toml"
    run_comity("coalition", "sign", file, "--home", node_dirs[SOUTH].path)
    actual_fingerprint = run_comity("coalition", "show", file, "--json").json["fingerprint"]
    for fingerprint, status in (
        ("", 2),
        (actual_fingerprint[0], 2),
        (actual_fingerprint[:31], 2),
        (sha256(b"").hex(), 1),
    ):
        result = run_comity(
            *(
                "coalition",
                "join",
                file,
                "--home",
                node_dirs[NORTH].path,
                "--fingerprint",
                fingerprint,
                "--json",
            ),
            status=status,
        )
        assert result.json["error"]["code"] == ("config_wrong" if status == 2 else "roots_other")
        assert not node_dirs[NORTH].coalition.exists()
        assert not node_dirs[NORTH].roots.exists()
    run_comity(
        "coalition",
        "join",
        file,
        "--home",
        node_dirs[NORTH].path,
        "--fingerprint",
        actual_fingerprint.upper(),
    )


def test_invitee_can_sign_before_existing_members(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    create_signed_coalition(temp_dir, node_dirs)
    uni = create_member(temp_dir, UNI)
    file = temp_dir / "next.toml"
    run_comity("coalition", "admit", uni.card, "--home", node_dirs[NORTH].path, "--out", file)
    run_comity("coalition", "sign", file, "--home", uni.path)
    assert run_comity("coalition", "show", file, "--json").json["unsigned"] == [SOUTH]
    assert "+ member uni.example" in run_comity("coalition", "show", file).output
    run_comity("coalition", "sign", file, "--home", node_dirs[SOUTH].path)
    join_all(file, (*node_dirs.values(), uni))


def test_failed_join_leaves_files_unchanged(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    file = create_signed_coalition(temp_dir, node_dirs)
    next_file = draft_next_epoch_file(temp_dir, node_dirs)
    north, south = node_dirs.values()
    run_comity("coalition", "sign", next_file, "--accept-loss", "--home", south.path)
    before = (north.coalition.read_bytes(), north.roots.read_bytes())
    north.get_token_path("operator").unlink()
    run_comity("coalition", "join", next_file, "--home", north.path, status=2)
    assert (north.coalition.read_bytes(), north.roots.read_bytes()) == before
    assert not north.get_epoch_roots_path(1).exists()
    assert file.exists()


# Roots of every epoch, and bundles of earlier ones


def test_roots_are_kept_per_epoch_and_identical_for_all_members(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    create_signed_coalition(temp_dir, node_dirs)
    north, south = node_dirs.values()
    first = north.roots.read_text()
    file = draft_next_epoch_file(temp_dir, node_dirs)
    run_comity("coalition", "sign", file, "--accept-loss", "--home", south.path)
    # What people may write differently in their copies has no part in the roots.
    replace_in_file(file, 'name = "study"', 'name = "our study"')
    for home in (north, south):
        run_comity("coalition", "join", file, "--home", home.path)
        assert home.get_epoch_roots_path(0).read_text() == first
        assert home.get_epoch_roots_path(1).read_text() == home.roots.read_text() != first
        assert run_comity("coalition", "roots", "--epoch", "0", "--home", home.path).output == first
        assert run_comity("coalition", "roots", "--home", home.path).output == home.roots.read_text()
    out = temp_dir / "roots-0.toml"
    result = run_comity("coalition", "roots", file, "--epoch", "0", "--out", out, "--json").json
    assert out.read_text() == first
    assert result["fingerprint"] in first
    assert parse_roots(first).epoch_number == result["epoch_number"] == 0
    refused = run_comity("coalition", "roots", "--epoch", "2", "--home", north.path, status=2)
    assert "known epochs are 0 to 1" in refused.errors


def test_bundle_older_than_roots_suggests_earlier_roots(tmp_path: Path, scenario: PooledScenario) -> None:
    bundle = tmp_path / "pool.bundle"
    newer = tmp_path / "roots.toml"
    bundle.write_bytes(scenario.export_lineage_bundle().to_bytes())
    newer.write_text(
        format_roots(msgspec.structs.replace(scenario.roots(), epoch_number=1, epoch=b"\x01" * 32))
    )
    result = run_comity("verify", bundle, "--roots", newer, "--json", status=1)
    assert result.json["error"]["code"] == "pin_not_reached"
    assert "comity coalition roots --epoch N" in result.json["error"]["hint"]
    earlier = tmp_path / "roots-0.toml"
    earlier.write_text(format_roots(scenario.roots()))
    run_comity("verify", bundle, "--roots", earlier)


def test_verify_describes_why_file_is_not_a_valid_bundle(tmp_path: Path, scenario: PooledScenario) -> None:
    roots = tmp_path / "roots.toml"
    file = tmp_path / "some.bundle"
    roots.write_text(format_roots(scenario.roots()))
    bundle_bytes = scenario.export_lineage_bundle().to_bytes()
    midpoint = len(bundle_bytes) // 2
    for data, expected_message in (
        (b"", "The file is empty"),
        (roots.read_bytes(), "This is a text file, not a bundle"),
        (bundle_bytes[:-10], "truncated"),
        (bundle_bytes + b"\x00", "corrupted"),
        (b"\x81\xa1a\x01", "valid MessagePack, but has a different structure"),
        (bytes(midpoint) + bundle_bytes[midpoint:], "not a bundle"),
        (bundle_bytes.replace(b"production", b"Production", 1), "cannot be read"),
    ):
        file.write_bytes(data)
        result = run_comity("verify", file, "--roots", roots, "--json", status=1)
        message = result.json["error"]["message"]
        assert expected_message in message, (expected_message, message)
        assert message.startswith(f"{file}: ")
        assert not any(word in message for word in ("ExtraData", "ValueError", "Expected", "regex", "Form"))


# What is not done is not said to be


def draft_next_epoch_file(directory: Path, node_dirs: dict[str, NodeDirectory], mode: str = "refuse") -> Path:
    """The next epoch, signed by its drafter alone."""
    replace_in_file(directory / "site/policy.cedar", '@mode("restrict")', f'@mode("{mode}")')
    file = directory / "next.toml"
    run_comity(
        "policy",
        "publish",
        "--accept-loss",
        directory / "site/policy.toml",
        "--home",
        node_dirs[NORTH].path,
        "--out",
        file,
    )
    return file


def test_join_rejects_epoch_with_missing_signature(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    create_signed_coalition(temp_dir, node_dirs)
    file = draft_next_epoch_file(temp_dir, node_dirs)
    for home in node_dirs.values():
        before = {path: path.read_bytes() for path in home.path.rglob("*") if path.is_file()}
        assert run_comity("coalition", "join", file, "--home", home.path, status=1).output == ""
        result = run_comity("coalition", "join", file, "--home", home.path, "--json", status=1)
        assert f"epoch 1 is not active yet, because {SOUTH} has not signed it" in result.errors
        assert "Nothing was changed, and this node remains at epoch 0" in result.errors
        assert result.json["error"]["code"] == "epoch_unsigned"
        # The next command can be typed at the home that has to sign.
        next_step_hint = f"Next, run `comity coalition sign {file} --home {home.path}`, then"
        assert (next_step_hint in result.errors) == (home == node_dirs[SOUTH])
        assert {path: path.read_bytes() for path in home.path.rglob("*") if path.is_file()} == before
    run_comity("coalition", "sign", file, "--accept-loss", "--home", node_dirs[SOUTH].path)
    joined = run_comity("coalition", "join", file, "--home", node_dirs[NORTH].path, "--json").json
    assert (joined["epoch"], joined["changed"], joined["not_joined"]) == (1, True, None)


def test_join_stops_at_last_fully_signed_epoch_and_reports_it(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    """A member that has not joined yet: it can take part now, by the epoch in force."""
    draft_coalition(temp_dir, node_dirs)
    run_comity("coalition", "sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path)
    join_all(temp_dir / "co.toml", [node_dirs[NORTH]])
    file = draft_next_epoch_file(temp_dir, node_dirs)
    output = run_comity("coalition", "join", file, "--home", node_dirs[SOUTH].path).output
    assert (
        f"Joined only up to epoch 0: epoch 1 is not active yet, because {SOUTH} has not signed it" in output
    )
    run_comity("coalition", "join", file, "--home", node_dirs[SOUTH].path, status=1)
    # Who is a member only by the unsigned epoch is told who has still to sign.
    uni = create_member(temp_dir, UNI)
    run_comity(
        "coalition", "admit", uni.card, "--home", node_dirs[SOUTH].path, "--out", temp_dir / "more.toml"
    )
    refused = run_comity("coalition", "join", temp_dir / "more.toml", "--home", uni.path, status=1).errors
    assert (
        f"epoch 1 is not active yet, because {NORTH}, {UNI} have not signed it. Nothing was changed. Next,"
        in refused
    )


@pytest.mark.quick
def test_sign_reports_newly_added_certificate(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    draft_coalition(temp_dir, node_dirs)
    arguments = ("coalition", "sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path)
    assert "new certificate" not in run_comity(*arguments, "--days", 20).output
    output = run_comity(*arguments).output
    assert "Added a new certificate for this node" in output
    assert "Nothing changed" in run_comity(*arguments).output


def test_join_sign_and_merge_are_idempotent(temp_dir: Path, node_dirs: dict[str, NodeDirectory]) -> None:
    file = create_signed_coalition(temp_dir, node_dirs)
    home = node_dirs[NORTH]
    before = {path: path.stat().st_mtime_ns for path in home.path.rglob("*") if path.is_file()}
    output = run_comity("coalition", "join", file, "--home", home.path).output
    assert f"Nothing changed. The node in {home.path} is already on epoch 0." in output
    assert f"{file} does not contain a newer epoch." in output
    assert "Wrote" not in output
    assert {path: path.stat().st_mtime_ns for path in home.path.rglob("*") if path.is_file()} == before
    assert run_comity("coalition", "join", file, "--home", home.path, "--json").json["changed"] is False
    output = run_comity("coalition", "sign", file, "--accept-loss", "--home", home.path).output
    assert "Nothing changed. Epoch 0 is fully signed, and the file already contains this node's" in output
    newer = draft_next_epoch_file(temp_dir, node_dirs)
    output = run_comity("coalition", "sign", newer, "--accept-loss", "--home", home.path).output
    assert f"Nothing changed, because {NORTH} has already signed epoch 1." in output
    assert (
        run_comity("coalition", "sign", newer, "--accept-loss", "--home", home.path, "--json").json["changed"]
        is False
    )
    copy = temp_dir / "copy.toml"
    copy.write_bytes(newer.read_bytes())
    written = newer.stat().st_mtime_ns
    output = run_comity("coalition", "merge", newer, copy).output
    assert f"Nothing changed. {newer} already contains everything in the other files." in output
    assert "Wrote" not in output
    assert newer.stat().st_mtime_ns == written
    output = run_comity("coalition", "merge", newer, copy, "--out", temp_dir / "merged.toml").output
    assert f"Wrote {temp_dir / 'merged.toml'}." in output
    assert "Nothing changed" not in output
    signed = run_comity(
        "coalition", "sign", copy, "--accept-loss", "--home", node_dirs[SOUTH].path, "--json"
    ).json
    merged = run_comity("coalition", "merge", newer, copy, "--json").json
    assert (signed["changed"], merged["changed"], merged["complete"]) == (True, True, True)


def test_second_draft_of_epoch_warns_about_earlier_draft(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    create_signed_coalition(temp_dir, node_dirs)
    first = draft_next_epoch_file(temp_dir, node_dirs).rename(temp_dir / "first.toml")
    run_comity(
        "coalition",
        "sign",
        first,
        "--accept-loss",
        "--home",
        node_dirs[SOUTH].path,
        "--out",
        temp_dir / "signed.toml",
    )
    replace_in_file(temp_dir / "site/policy.cedar", '@mode("refuse")', '@mode("restrict")')
    replace_in_file(temp_dir / "site/policy.toml", 'data_class = "health"', 'data_class = "raw"')
    arguments = (
        "policy",
        "publish",
        "--accept-loss",
        temp_dir / "site/policy.toml",
        "--home",
        node_dirs[NORTH].path,
        "--out",
    )
    output = run_comity(*arguments, temp_dir / "next.toml").output
    assert "a different draft of epoch 1 was created earlier from this node directory" in output
    # What the warning says is so: a member signs one successor of an epoch.
    refused = run_comity(
        "coalition",
        "sign",
        temp_dir / "next.toml",
        "--accept-loss",
        "--home",
        node_dirs[SOUTH].path,
        status=2,
    ).errors
    assert "has already signed a different draft of epoch 1" in refused
