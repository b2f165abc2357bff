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
def homes(place: Path) -> dict[str, NodeDirectory]:
    """Two members without a coalition, and a policy to start from."""
    run_comity("policy", "template", place / "site")
    return {member: create_member(place, member, listen="127.0.0.1:4001") for member in (NORTH, SOUTH)}


@pytest.fixture(scope="module")
def story() -> PooledScenario:
    return PooledScenario.build()


def draft(place: Path, homes: dict[str, NodeDirectory], *words: object, status: int = 0) -> CommandResult:
    return run_comity(
        *("coalition", "new", "--name", "study", "--home", homes[NORTH].path),
        *(word for home in homes.values() for word in ("--card", home.card)),
        *("--taxonomy", place / "site/taxonomy.toml", "--policy", place / "site/policy.toml"),
        *("--out", place / "co.toml", *words),
        status=status,
    )


def founded(place: Path, homes: dict[str, NodeDirectory]) -> Path:
    draft(place, homes)
    run_comity("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path)
    join(place / "co.toml", homes.values())
    return place / "co.toml"


def join(file: Path, homes: Iterable[NodeDirectory]) -> None:
    for home in homes:
        run_comity("coalition", "join", file, "--home", home.path)


def edit(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))


@pytest.mark.quick
def test_single_member_draft_suggests_joining_instead_of_sending(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    assert f"Next, send {place / 'co.toml'} to {SOUTH}." in draft(place, homes).output
    alone = {NORTH: homes[NORTH]}
    text = draft(place, alone, "--force").output
    assert "The file is complete" in text
    assert "send" not in text
    assert (
        f"Next, activate the change:\n  comity coalition join {place / 'co.toml'} --home {homes[NORTH].path}"
        in text
    )


# What is shown


def test_coalition_show_lists_governing_rules(place: Path, homes: dict[str, NodeDirectory]) -> None:
    draft(place, homes, "--publisher", SOUTH)
    text = run_comity("coalition", "show", place / "co.toml").output
    for words in (
        "2 members, quorum of 2, tolerates 0 faulty members",
        f"Reference value publishers: {SOUTH}",
        "data-protection-officer",
        "quasi-identifiers  restrict  include",
        "*/patients  health",
        "inst: quasi_identifier, time: plain, status: plain",
        "survival_study",
        "Message for rule quasi-identifiers: Columns that could identify an individual are withheld.",
    ):
        assert words in text, words
    assert "when {" not in text
    assert (
        'when { resource.column_class == "quasi_identifier" };'
        in run_comity("coalition", "show", place / "co.toml", "--full").output
    )
    said = run_comity("coalition", "show", place / "co.toml", "--json").json
    assert [rule["id"] for rule in said["governance"]["policies"][0]["rules"]] == [
        "base",
        "base-columns",
        "quasi-identifiers",
        "irreversible",
    ]
    assert [(m["member"], m["signed"]) for m in said["members"]] == [(NORTH, True), (SOUTH, False)]
    # Who signs sees them first.
    signed = run_comity("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path).output
    assert signed.index("quasi-identifiers") < signed.index("The file is complete")
    # And of the home, too.
    join(place / "co.toml", homes.values())
    assert "quasi-identifiers" in run_comity("coalition", "show", "--home", homes[SOUTH].path).output


def test_signer_sees_diff_and_superseded_rules_are_not_active(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    founded(place, homes)
    rules = place / "site/policy.cedar"
    edit(rules, '@mode("restrict")', '@mode("refuse")')
    rules.write_text(
        rules.read_text()
        + '@id("more") permit(principal, action == Action::"include", resource is Column);\n'
    )
    edit(place / "site/policy.toml", 'data_class = "health"', 'data_class = "raw"')
    file = place / "next.toml"
    words = ("policy", "publish", place / "site/policy.toml", "--home", homes[NORTH].path, "--out", file)
    published = run_comity(*words).output
    before = file.read_bytes()
    for text in (
        published,
        run_comity("coalition", "show", file).output,
        run_comity("coalition", "sign", file, "--home", homes[SOUTH].path).output,
    ):
        assert "~ rule main/quasi-identifiers" in text
        assert '- @id("quasi-identifiers") @mode("restrict")' in text
        assert '+ @id("quasi-identifiers") @mode("refuse")' in text
        assert "+ rule main/more" in text
        assert "~ asset main/*/patients" in text
        assert "rule main/base" not in text
    assert file.read_bytes() != before
    join(file, homes.values())
    said = run_comity("coalition", "show", "--home", homes[NORTH].path, "--json").json
    assert said["policies"] == ["main"]
    assert [policy["rules"][2]["mode"] for policy in said["governance"]["policies"]] == ["refuse"]
    assert "restrict" not in run_comity("coalition", "show", "--home", homes[NORTH].path, "--full").output


@pytest.mark.quick
def test_sign_rejects_draft_with_missing_policy(place: Path, homes: dict[str, NodeDirectory]) -> None:
    draft(place, homes)
    file = place / "co.toml"
    whole = read_coalition_file(file)
    less = replace(whole, records=tuple(r for r in whole.records if r.header.kind != "policy"))
    write_coalition_file(file, less)
    before = file.read_bytes()
    said = run_comity("coalition", "sign", file, "--home", homes[SOUTH].path, status=2)
    assert "co.toml: The draft cannot be reviewed, because the file is missing policy " in said.errors
    assert file.read_bytes() == before
    assert "Cannot show policy " in run_comity("coalition", "show", file).output


# What is drafted


def test_draft_is_linted_against_taxonomy_and_classification(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    edit(place / "site/policy.cedar", '== "quasi_identifier"', '== "quasi_identifer"')
    said = draft(place, homes).output
    assert "warning: " in said
    assert "quasi_identifer" in said
    run_comity("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path)
    join(place / "co.toml", homes.values())
    # A class that was renamed in the classification, and not in the rules.
    rules = place / "site/policy.cedar"
    rules.write_text(
        rules.read_text().replace("quasi_identifer", "quasi_identifier")
        + '@id("approve") @mode("defer") @reason("approval_missing") @needs("approval(class=data-steward)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"released")\n'
        'unless { context.approvals.contains("data-steward") };\n'
    )
    edit(place / "site/policy.toml", 'data_class = "released"', 'data_class = "given"')
    words = ("policy", "publish", place / "site/policy.toml", "--home", homes[NORTH].path)
    said = run_comity(*words, "--out", place / "next.toml", "--json").json
    assert ["released" in each["message"] for each in said["warnings"]] == [True]
    assert "warning: " in run_comity(*words, "--out", place / "again.toml").output


def test_publish_rejects_unchanged_policy(place: Path, homes: dict[str, NodeDirectory]) -> None:
    founded(place, homes)
    words = ("policy", "publish", place / "site/policy.toml", "--home", homes[NORTH].path)
    said = run_comity(*words, "--out", place / "next.toml", status=2)
    assert "these policies are already active" in said.errors
    assert not (place / "next.toml").exists()
    edit(place / "site/taxonomy.toml", "weight = 600000", "weight = 500000")
    run_comity(*words, "--taxonomy", place / "site/taxonomy.toml", "--out", place / "next.toml")


def test_overwriting_output_file_requires_force(place: Path, homes: dict[str, NodeDirectory]) -> None:
    file = founded(place, homes)
    create_member(place, UNI)
    edit(place / "site/policy.cedar", '@mode("restrict")', '@mode("refuse")')
    out = place / "out.toml"
    home = ("--home", homes[NORTH].path)
    out.write_text("mine\n")
    for words in (
        ("coalition", "admit", place / "uni/card.toml", *home),
        ("policy", "publish", place / "site/policy.toml", *home),
        ("coalition", "sign", file, *home),
        ("coalition", "roots", *home),
    ):
        assert "--force" in run_comity(*words, "--out", out, status=2).errors
        assert out.read_text() == "mine\n"
        run_comity(*words, "--out", out, "--force")
        assert out.read_text() != "mine\n"
        out.write_text("mine\n")
    assert "--force" in draft(place, homes, status=2).errors


@pytest.mark.quick
def test_invalid_quorum_error_states_valid_range(place: Path, homes: dict[str, NodeDirectory]) -> None:
    said = draft(place, homes, "--quorum", "3", status=2)
    assert "Invalid quorum 3 for 2 members. The quorum must be between 2" in said.errors


def test_draft_warns_about_loopback_only_addresses(place: Path) -> None:
    run_comity("policy", "template", place / "site")
    homes = {NORTH: create_member(place, NORTH), SOUTH: create_member(place, SOUTH, listen="127.0.0.1:4001")}
    said = draft(place, homes, "--json").json["warnings"]
    assert [(each["file"], each["code"]) for each in said] == [("addresses", "cannot_meet")]
    assert said[0]["message"].endswith("only if all nodes run on the same machine")
    # An unsigned member's node has no certificate, which is not said beside that it has not signed.
    text = run_comity("coalition", "show", place / "co.toml").output
    assert "Waiting for signatures" in text
    assert "No certificate yet" not in text


@pytest.mark.quick
def test_init_warns_if_member_name_is_not_a_domain(place: Path) -> None:
    said = run_comity("node", "init", "--member", "beta", place / "beta", "--json").json
    assert any("beta does not look like a domain" in note for note in said["notes"])
    assert run_comity("node", "init", "--json", status=2).json["error"]["code"] == "option_wrong"


def test_wrong_file_type_error_identifies_actual_type(place: Path, homes: dict[str, NodeDirectory]) -> None:
    file = founded(place, homes)
    card = homes[NORTH].card
    roots = homes[NORTH].roots
    words: tuple[tuple[tuple[object, ...], str], ...] = (
        (("coalition", "show", card), "card.toml: expected a coalition file, but this is a node card"),
        (("coalition", "show", roots), "roots.toml: expected a coalition file, but this is a roots file"),
        (
            ("coalition", "admit", place / "site/taxonomy.toml", "--home", homes[NORTH].path),
            "taxonomy.toml: expected a node card, but this is a taxonomy file",
        ),
        (("policy", "lint", place / "site/taxonomy.toml"), "expected a policy file, but this is a taxonomy"),
        (("taxonomy", "check", place / "site/policy.toml"), "expected a taxonomy file, but this is a policy"),
        (("verify", file, "--roots", file), "co.toml: expected a roots file, but this is a coalition file"),
    )
    for command, message in words:
        assert message in run_comity(*command, status=2).errors


# A failed command changes nothing


def test_join_rejects_short_or_mismatched_fingerprint(place: Path, homes: dict[str, NodeDirectory]) -> None:
    """A swapped file whose fingerprint only begins alike, or a variable that was never set."""
    draft(place, homes)
    file = place / "co.toml"
    run_comity("coalition", "sign", file, "--home", homes[SOUTH].path)
    true = run_comity("coalition", "show", file, "--json").json["fingerprint"]
    for given, status in (("", 2), (true[0], 2), (true[:31], 2), (sha256(b"").hex(), 1)):
        said = run_comity(
            *("coalition", "join", file, "--home", homes[NORTH].path, "--fingerprint", given, "--json"),
            status=status,
        )
        assert said.json["error"]["code"] == ("config_wrong" if status == 2 else "roots_other")
        assert not homes[NORTH].coalition.exists()
        assert not homes[NORTH].roots.exists()
    run_comity("coalition", "join", file, "--home", homes[NORTH].path, "--fingerprint", true.upper())


def test_invitee_can_sign_before_existing_members(place: Path, homes: dict[str, NodeDirectory]) -> None:
    founded(place, homes)
    uni = create_member(place, UNI)
    file = place / "next.toml"
    run_comity("coalition", "admit", uni.card, "--home", homes[NORTH].path, "--out", file)
    run_comity("coalition", "sign", file, "--home", uni.path)
    assert run_comity("coalition", "show", file, "--json").json["unsigned"] == [SOUTH]
    assert "+ member uni.example" in run_comity("coalition", "show", file).output
    run_comity("coalition", "sign", file, "--home", homes[SOUTH].path)
    join(file, (*homes.values(), uni))


def test_failed_join_leaves_files_unchanged(place: Path, homes: dict[str, NodeDirectory]) -> None:
    file = founded(place, homes)
    following = next_epoch(place, homes)
    north, south = homes.values()
    run_comity("coalition", "sign", following, "--home", south.path)
    before = (north.coalition.read_bytes(), north.roots.read_bytes())
    north.get_token_path("operator").unlink()
    run_comity("coalition", "join", following, "--home", north.path, status=2)
    assert (north.coalition.read_bytes(), north.roots.read_bytes()) == before
    assert not north.get_epoch_roots_path(1).exists()
    assert file.exists()


# Roots of every epoch, and bundles of earlier ones


def test_roots_are_kept_per_epoch_and_identical_for_all_members(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    founded(place, homes)
    north, south = homes.values()
    first = north.roots.read_text()
    file = next_epoch(place, homes)
    run_comity("coalition", "sign", file, "--home", south.path)
    # What people may write differently in their copies has no part in the roots.
    edit(file, 'name = "study"', 'name = "our study"')
    for home in (north, south):
        run_comity("coalition", "join", file, "--home", home.path)
        assert home.get_epoch_roots_path(0).read_text() == first
        assert home.get_epoch_roots_path(1).read_text() == home.roots.read_text() != first
        assert run_comity("coalition", "roots", "--epoch", "0", "--home", home.path).output == first
        assert run_comity("coalition", "roots", "--home", home.path).output == home.roots.read_text()
    out = place / "roots-0.toml"
    said = run_comity("coalition", "roots", file, "--epoch", "0", "--out", out, "--json").json
    assert out.read_text() == first
    assert said["fingerprint"] in first
    assert parse_roots(first).epoch_number == said["epoch_number"] == 0
    refused = run_comity("coalition", "roots", "--epoch", "2", "--home", north.path, status=2)
    assert "known epochs are 0 to 1" in refused.errors


def test_bundle_older_than_roots_suggests_earlier_roots(tmp_path: Path, story: PooledScenario) -> None:
    bundle = tmp_path / "pool.bundle"
    newer = tmp_path / "roots.toml"
    bundle.write_bytes(story.export_lineage_bundle().to_bytes())
    newer.write_text(format_roots(msgspec.structs.replace(story.roots(), epoch_number=1, epoch=b"\x01" * 32)))
    said = run_comity("verify", bundle, "--roots", newer, "--json", status=1)
    assert said.json["error"]["code"] == "pin_not_reached"
    assert "comity coalition roots --epoch N" in said.json["error"]["hint"]
    earlier = tmp_path / "roots-0.toml"
    earlier.write_text(format_roots(story.roots()))
    run_comity("verify", bundle, "--roots", earlier)


def test_verify_describes_why_file_is_not_a_valid_bundle(tmp_path: Path, story: PooledScenario) -> None:
    roots = tmp_path / "roots.toml"
    file = tmp_path / "some.bundle"
    roots.write_text(format_roots(story.roots()))
    whole = story.export_lineage_bundle().to_bytes()
    middle = len(whole) // 2
    for data, words in (
        (b"", "The file is empty"),
        (roots.read_bytes(), "This is a text file, not a bundle"),
        (whole[:-10], "truncated"),
        (whole + b"\x00", "corrupted"),
        (b"\x81\xa1a\x01", "valid MessagePack, but has a different structure"),
        (bytes(middle) + whole[middle:], "not a bundle"),
        (whole.replace(b"production", b"Production", 1), "cannot be read"),
    ):
        file.write_bytes(data)
        said = run_comity("verify", file, "--roots", roots, "--json", status=1)
        message = said.json["error"]["message"]
        assert words in message, (words, message)
        assert message.startswith(f"{file}: ")
        assert not any(word in message for word in ("ExtraData", "ValueError", "Expected", "regex", "Form"))


# What is not done is not said to be


def next_epoch(place: Path, homes: dict[str, NodeDirectory], mode: str = "refuse") -> Path:
    """The next epoch, signed by its drafter alone."""
    edit(place / "site/policy.cedar", '@mode("restrict")', f'@mode("{mode}")')
    file = place / "next.toml"
    run_comity("policy", "publish", place / "site/policy.toml", "--home", homes[NORTH].path, "--out", file)
    return file


def test_join_rejects_epoch_with_missing_signature(place: Path, homes: dict[str, NodeDirectory]) -> None:
    founded(place, homes)
    file = next_epoch(place, homes)
    for home in homes.values():
        before = {path: path.read_bytes() for path in home.path.rglob("*") if path.is_file()}
        assert run_comity("coalition", "join", file, "--home", home.path, status=1).output == ""
        said = run_comity("coalition", "join", file, "--home", home.path, "--json", status=1)
        assert f"epoch 1 is not active yet, because {SOUTH} has not signed it" in said.errors
        assert "Nothing was changed, and this node remains at epoch 0" in said.errors
        assert said.json["error"]["code"] == "epoch_unsigned"
        # The next command can be typed at the home that has to sign.
        own = f"Next, run `comity coalition sign {file} --home {home.path}`, then"
        assert (own in said.errors) == (home == homes[SOUTH])
        assert {path: path.read_bytes() for path in home.path.rglob("*") if path.is_file()} == before
    run_comity("coalition", "sign", file, "--home", homes[SOUTH].path)
    joined = run_comity("coalition", "join", file, "--home", homes[NORTH].path, "--json").json
    assert (joined["epoch"], joined["changed"], joined["not_joined"]) == (1, True, None)


def test_join_stops_at_last_fully_signed_epoch_and_reports_it(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    """A member that has not joined yet: it can take part now, by the epoch in force."""
    draft(place, homes)
    run_comity("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path)
    join(place / "co.toml", [homes[NORTH]])
    file = next_epoch(place, homes)
    said = run_comity("coalition", "join", file, "--home", homes[SOUTH].path).output
    assert f"Joined only up to epoch 0: epoch 1 is not active yet, because {SOUTH} has not signed it" in said
    run_comity("coalition", "join", file, "--home", homes[SOUTH].path, status=1)
    # Who is a member only by the unsigned epoch is told who has still to sign.
    uni = create_member(place, UNI)
    run_comity("coalition", "admit", uni.card, "--home", homes[SOUTH].path, "--out", place / "more.toml")
    refused = run_comity("coalition", "join", place / "more.toml", "--home", uni.path, status=1).errors
    assert (
        f"epoch 1 is not active yet, because {NORTH}, {UNI} have not signed it. Nothing was changed. Next,"
        in refused
    )


@pytest.mark.quick
def test_sign_reports_newly_added_certificate(place: Path, homes: dict[str, NodeDirectory]) -> None:
    draft(place, homes)
    words = ("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path)
    assert "new certificate" not in run_comity(*words, "--days", 20).output
    said = run_comity(*words).output
    assert "Added a new certificate for this node" in said
    assert "Nothing changed" in run_comity(*words).output


def test_join_sign_and_merge_are_idempotent(place: Path, homes: dict[str, NodeDirectory]) -> None:
    file = founded(place, homes)
    home = homes[NORTH]
    before = {path: path.stat().st_mtime_ns for path in home.path.rglob("*") if path.is_file()}
    said = run_comity("coalition", "join", file, "--home", home.path).output
    assert f"Nothing changed. The node in {home.path} is already on epoch 0." in said
    assert f"{file} does not contain a newer epoch." in said
    assert "Wrote" not in said
    assert {path: path.stat().st_mtime_ns for path in home.path.rglob("*") if path.is_file()} == before
    assert run_comity("coalition", "join", file, "--home", home.path, "--json").json["changed"] is False
    said = run_comity("coalition", "sign", file, "--home", home.path).output
    assert "Nothing changed. Epoch 0 is fully signed, and the file already contains this node's" in said
    newer = next_epoch(place, homes)
    said = run_comity("coalition", "sign", newer, "--home", home.path).output
    assert f"Nothing changed, because {NORTH} has already signed epoch 1." in said
    assert run_comity("coalition", "sign", newer, "--home", home.path, "--json").json["changed"] is False
    copy = place / "copy.toml"
    copy.write_bytes(newer.read_bytes())
    written = newer.stat().st_mtime_ns
    said = run_comity("coalition", "merge", newer, copy).output
    assert f"Nothing changed. {newer} already contains everything in the other files." in said
    assert "Wrote" not in said
    assert newer.stat().st_mtime_ns == written
    said = run_comity("coalition", "merge", newer, copy, "--out", place / "merged.toml").output
    assert f"Wrote {place / 'merged.toml'}." in said
    assert "Nothing changed" not in said
    signed = run_comity("coalition", "sign", copy, "--home", homes[SOUTH].path, "--json").json
    merged = run_comity("coalition", "merge", newer, copy, "--json").json
    assert (signed["changed"], merged["changed"], merged["complete"]) == (True, True, True)


def test_second_draft_of_epoch_warns_about_earlier_draft(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    founded(place, homes)
    first = next_epoch(place, homes).rename(place / "first.toml")
    run_comity("coalition", "sign", first, "--home", homes[SOUTH].path, "--out", place / "signed.toml")
    edit(place / "site/policy.cedar", '@mode("refuse")', '@mode("restrict")')
    edit(place / "site/policy.toml", 'data_class = "health"', 'data_class = "raw"')
    words = ("policy", "publish", place / "site/policy.toml", "--home", homes[NORTH].path, "--out")
    said = run_comity(*words, place / "next.toml").output
    assert "a different draft of epoch 1 was created earlier from this node directory" in said
    # What the warning says is so: a member signs one successor of an epoch.
    refused = run_comity(
        "coalition", "sign", place / "next.toml", "--home", homes[SOUTH].path, status=2
    ).errors
    assert "has already signed a different draft of epoch 1" in refused
