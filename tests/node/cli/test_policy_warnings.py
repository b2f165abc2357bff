"""Tests that policy authors and signers are warned about entries that never apply, but not about valid ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import in_process_nodes
from api_calls import build_step_request, run_solo_node, submit_step
from audit_scenario import run_cli
from comity.node.cli.membership.coalition_output import print_draft_changes
from comity.node.cli.terminal.output import Console
from comity.node.client import NodeClient
from comity.node.client.governance_schemas import DecisionTrialResponse, OutdatedAsset
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.name_warnings import find_misspelled_patterns
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError
from command_line import run_comity
from in_process_nodes import create_member
from memory_coalition import NORTH, SOUTH

ROOT = Path(__file__).resolve().parents[3]
UNI = "uni.example"
MISSPELT = "clinic-nord.example/** does not match the assets of any member"
MEANT = "did you mean clinic-north.example/**?"


@pytest.fixture
def homes(place: Path) -> dict[str, NodeDirectory]:
    run_comity("policy", "template", place / "site")
    write(place, "*/patients", "*/**")
    ports = {NORTH: 4001, SOUTH: 4002, UNI: 4003}
    return {
        member: create_member(place, member, listen=f"192.0.2.7:{port}") for member, port in ports.items()
    }


def write(place: Path, *patterns: str) -> Path:
    """A policy in which each pattern gives a data class of its own."""
    entries = "".join(
        f'[[assets]]\npattern = "{pattern}"\ndata_class = "class{index}"\n'
        for index, pattern in enumerate(patterns)
    )
    (place / "site/policy.toml").write_text(f'rules = "policy.cedar"\n{entries}')
    rules = "".join(
        f'@id("{action}") permit(principal, action == Action::"{action}", resource);\n'
        for action in ("materialize", "include")
    )
    (place / "site/policy.cedar").write_text(rules)
    return place / "site/policy.toml"


def found(place: Path, homes: dict[str, NodeDirectory]) -> Any:
    """Found a coalition of two by the policy. Returns what its drafter was told."""
    said = run_comity(
        *("coalition", "new", "--name", "study", "--home", homes[NORTH].path, "--json", "--force"),
        *("--card", homes[NORTH].card, "--card", homes[SOUTH].card),
        *("--taxonomy", place / "site/taxonomy.toml", "--policy", place / "site/policy.toml"),
        *("--out", place / "co.toml"),
    ).json
    return said["warnings"]


@pytest.mark.slow
def test_misspelled_member_is_reported_by_every_relevant_command(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    policy = write(place, "clinic-nord.example/**")
    cards = ("--card", homes[NORTH].card, "--card", homes[SOUTH].card)
    (told,) = found(place, homes)
    assert (told["file"], told["line"], told["hint"]) == (str(policy), 3, MEANT)
    assert MISSPELT in told["message"]
    file = place / "co.toml"
    south = ("--home", homes[SOUTH].path)
    for words in (
        ("policy", "lint", policy, *cards),
        ("coalition", "show", file),
        ("coalition", "sign", file, *south),
    ):
        said = run_comity(*words).output
        assert f"{MISSPELT} [pattern_unmatched] ({MEANT})" in said, words
    run_comity("policy", "lint", policy, *cards, "--strict", status=1)
    run_comity("coalition", "join", file, *south)
    assert MISSPELT in run_comity("policy", "lint", policy, *south).output
    assert MISSPELT in run_comity("node", "doctor", "--home", homes[SOUTH].path, status=None).output
    write(place, "clinic-nord.example/**", "*/new")
    published = run_comity("policy", "publish", policy, *south, "--out", place / "next.toml").output
    assert f"{policy}:3:1: warning: assets[0].pattern: {MISSPELT}" in published


def test_lint_without_members_suggests_card_option(place: Path, homes: dict[str, NodeDirectory]) -> None:
    policy = write(place, "clinic-nord.example/**", "*/**", "*/patients", "visits")
    bare = run_comity("policy", "lint", policy, "--json").json
    assert [each["code"] for each in bare["names"]] == ["pattern_behind", "pattern_unmatched"]
    assert bare["members"] is None
    assert "--card FILE" in run_comity("policy", "lint", policy).output
    assert (
        "there is no"
        not in run_comity("policy", "lint", policy, "--home", place / "none", status=2).output.lower()
    )


def test_pattern_close_to_known_asset_gets_suggestion(place: Path, homes: dict[str, NodeDirectory]) -> None:
    known = [f"{NORTH}/{path}" for path in ("visits", "patients", "reports/daily", "orders_2025", "marts/a")]

    def meant(*patterns: str) -> list[str]:
        return [each["hint"] for each in find_misspelled_patterns([write(place, *patterns)], known)]

    assert meant("*/vists", "*/patients", "*/**") == ["did you mean */visits?"]
    assert meant("*/report/daily", f"{NORTH}/reprots/**", "*/reports/dayly") == [
        "did you mean */reports/daily?",
        f"did you mean {NORTH}/reports/**?",
        "did you mean */reports/daily?",
    ]
    # These are for assets to come.
    assert meant("*/orders_2025", "*/orders_2026", "*/marts/b", "*/new", "*/reports/*", "*/visits/**") == []
    for pattern in ("visits_clean", "Raw/visits"):
        said = run_comity("policy", "lint", write(place, pattern), status=2).errors
        assert f"did you mean */{pattern}?" in said
    assert "did you mean" not in run_comity("policy", "lint", write(place, "*/monthly*"), status=2).errors


async def test_policy_is_checked_against_assets_known_to_node(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (place / "site").mkdir()
    policy = write(place, "*/plain/vists")
    found = DecisionTrialResponse(0, outdated=[OutdatedAsset(f"{NORTH}/plain/a", ["name"], [SOUTH])])
    monkeypatch.setattr(NodeClient, "reevaluate_decisions", lambda *_: found)
    async with run_solo_node(place) as house:
        await submit_step(house, build_step_request("plain/visits"))

        drafted = (await run_cli(house, "policy", "publish", policy, "--out", place / "next.toml")).output
        for text in ((await run_cli(house, "policy", "lint", policy)).output, drafted):
            assert "*/plain/vists doesn't match any asset known to the node" in text
            assert "did you mean */plain/visits?" in text
        assert f"{NORTH}/plain/a contains columns that this draft withholds: name" in drafted
        assert f"{NORTH}/plain/a was copied to {SOUTH}, which this draft does not allow" in drafted


@pytest.mark.slow
def test_no_warning_for_incoming_members_or_future_assets(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    policy = write(place, f"{NORTH}/raw/**", "*/later", f"{SOUTH}/**", "*/**")
    assert found(place, homes) == []
    run_comity("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path)
    run_comity("coalition", "join", place / "co.toml", "--home", homes[NORTH].path)
    # The rules for a newcomer come first; its card says that it is meant.
    write(place, f"{UNI}/**", "*/**")
    words = ("policy", "publish", policy, "--home", homes[NORTH].path, "--json", "--force", "--out")
    (told,) = run_comity(*words, place / "next.toml").json["warnings"]
    assert f"{UNI}/** does not match the assets of any member" in told["message"]
    again = run_comity(*words, place / "next.toml", "--card", homes[UNI].card).json["warnings"]
    assert [each["code"] for each in again] == ["draft_replaced"]
    run_comity("coalition", "sign", place / "next.toml", "--home", homes[SOUTH].path)
    run_comity("coalition", "join", place / "next.toml", "--home", homes[NORTH].path)
    admitted = ("coalition", "admit", homes[UNI].card, "--home", homes[NORTH].path, "--json", "--out")
    warnings = run_comity(*admitted, place / "more.toml").json["warnings"]
    assert not [each for each in warnings if each["code"].startswith("pattern")]
    assert run_comity("coalition", "show", place / "more.toml", "--json").json["warnings"] == []


def test_signers_are_warned_about_policy_that_refuses_everything(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    write(place, "*/**")
    rules = place / "site/policy.cedar"
    rules.write_text(rules.read_text().replace("permit", '@mode("refuse") @reason("r") forbid'))
    found(place, homes)
    for words in (("show", place / "co.toml"), ("sign", place / "co.toml", "--home", homes[SOUTH].path)):
        said = run_comity("coalition", *words).output
        assert "warning: no rule permits `materialize`, so every step is refused" in said
        assert (
            "2 more warnings not shown. To see all warnings, run:\n  comity coalition show FILE --json"
            in said
        )


@pytest.mark.slow
def test_sign_and_join_reject_second_coalition_with_same_name(
    place: Path, homes: dict[str, NodeDirectory]
) -> None:
    found(place, homes)
    north = ("--home", homes[NORTH].path)
    run_comity("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path)
    run_comity("coalition", "join", place / "co.toml", *north)
    found(place, homes)
    before = (place / "co.toml").read_bytes()
    for word in ("sign", "join"):
        said = run_comity("coalition", word, place / "co.toml", *north, status=2).errors
        assert "This node already belongs to another coalition named" in said
    assert (place / "co.toml").read_bytes() == before


def test_owner_rules_are_linted_against_active_policy(place: Path, homes: dict[str, NodeDirectory]) -> None:
    write(place, "*/patients")
    found(place, homes)
    run_comity("coalition", "sign", place / "co.toml", "--home", homes[SOUTH].path)
    run_comity("coalition", "join", place / "co.toml", "--home", homes[NORTH].path)
    rules = place / "own.cedar"
    out = place / "own.record"
    permits = (place / "site/policy.cedar").read_text()
    forbid = (
        '@id("x") @mode("refuse") @reason("r")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"%s");\n'
    )
    options = ("--rules", rules, "--home", homes[NORTH].path, "--strict", "--out", out)
    words = ("owner-policy", "publish", "--consent", "class0=live", *options)
    rules.write_text(forbid % "clas0")
    said = run_comity(*words, status=2).errors
    assert "unknown name `clas0` (class0?)" in said
    # Rules that only forbid permit nothing.
    assert "no rule permits `materialize`, so every step is refused" in said
    assert not out.exists()
    rules.write_text(permits + forbid % "class0")
    assert run_comity(*words).errors == ""


async def test_warns_about_repeated_withdrawal_and_unknown_member(place: Path) -> None:
    async with run_solo_node(place) as house:

        async def errors(*words: object) -> str:
            return (await run_cli(house, *words)).errors

        await errors("transition", "publish", "--asset", f"{NORTH}/released")
        (row,) = await house.call_api(NodeClient.list_transitions, "reader")
        assert "already been withdrawn" not in await errors("transition", "withdraw", row["transition"])
        assert "has already been withdrawn" in await errors("transition", "withdraw", row["transition"])
        assert f"did you mean {NORTH}?" in await errors(
            "credential", "list", "--member", "clinic-nord.example"
        )
        assert await errors("credential", "list", "--member", NORTH) == ""


async def test_empty_list_reports_unknown_filter_value(place: Path) -> None:
    async with run_solo_node(place) as house:
        for words, message in {
            ("decision", "list", "--class", "helth"): "did you mean health?",
            ("credential", "list", "--class", "data-stewart"): "did you mean data-steward?",
            ("intent", "list", "--asset", "relesed"): "did you mean released?",
            (
                "waiting",
                "--person",
                "nobody/here",
            ): "person or agent nobody/here was not found in any credential",
            ("withheld", "relesed"): "did you mean released?",
            ("decision", "list", "--class", "health", "--asset", "released", "--outcome", "refuse"): "",
        }.items():
            errors = (await run_cli(house, *words)).errors
            assert message in errors if message else errors == "", words
        output = (
            await run_cli(house, "intent", "list", "--outcome", "refuse", "--since", "2026-01-31")
        ).output
        assert output == "No intents.\nThe list is filtered by --since 2026-01-31 --outcome refuse.\n"


async def test_transition_list_filters_by_signer_and_overlapping_pattern(place: Path) -> None:
    async with run_solo_node(place) as house:
        for pattern in (f"{NORTH}/**", f"{NORTH}/released"):
            await run_cli(house, "transition", "publish", "--asset", pattern)
        for options, count in {
            ("--person", NORTH): 2,
            ("--person", "operator/me"): 0,
            ("--asset", "*/released"): 2,
            ("--asset", "*/patients"): 1,
            ("--class", "health"): 1,
            ("--member", NORTH, "--outcome", "active", "--since", "2020-01-01"): 2,
            ("--outcome", "revoked"): 0,
            ("--before", "2020-01-01"): 0,
            ("--limit", "1"): 1,
        }.items():
            result = await run_cli(house, "transition", "list", *options, "--json")
            assert len(result.json) == count, options
            assert ("--member DOMAIN" in result.errors) == ("operator/me" in options)


def test_cedar_file_can_be_linted_but_not_read_as_policy(place: Path) -> None:
    rules = place / "own.cedar"
    rules.write_text(
        '@id("small") @mode("restrict") @reason("few") @obliges("min_group_rows(rows=3)")\n'
        'forbid (principal, action == Action::"materialize", resource);'
    )
    said = run_comity("policy", "lint", rules).output
    assert (
        "small, for the assets it matches: filter out groups with fewer than 3 rows, grouped by `rows_by`;"
        in said
    )
    with pytest.raises(ConfigError, match="contains only Cedar rules"):
        read_policy(rules)


def test_template_and_demo_policies_pass_strict_lint(place: Path) -> None:
    run_comity("policy", "template", place / "site")
    for folder in (ROOT / "scripts/demo_main/site", place / "site"):
        words = ("policy", "lint", folder / "policy.toml", "--taxonomy", folder / "taxonomy.toml", "--strict")
        assert "0 errors, 0 warnings." in run_comity(*words).output


def test_draft_warns_about_newly_shared_assets(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "comity.node.cli.membership.draft_consequences.describe_newly_shared_assets", lambda *_: ["Shared."]
    )
    home = in_process_nodes.create_coalition(place, (NORTH,))[NORTH]
    run_comity("policy", "template", place / "new")
    words = ("policy", "publish", place / "new/policy.toml", "--home", home.path)
    assert "Shared." in run_comity(*words, "--out", place / "next.toml").output


def test_diff_shows_changed_execution_modes_of_purpose(capsys) -> None:
    before, after = ({"columns": [], "ways": [way]} for way in ("dry_run", "staged"))
    change = {"what": "purpose", "name": "study", "change": "changed", "before": before, "after": after}
    print_draft_changes(Console(), [change], 0)
    assert (
        "- columns -; execution modes dry_run\n      + columns -; execution modes staged"
        in capsys.readouterr().out
    )
