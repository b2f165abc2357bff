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
def node_dirs(temp_dir: Path) -> dict[str, NodeDirectory]:
    run_comity("policy", "template", temp_dir / "site")
    write_policy(temp_dir, "*/patients", "*/**")
    ports = {NORTH: 4001, SOUTH: 4002, UNI: 4003}
    return {
        member: create_member(temp_dir, member, listen=f"192.0.2.7:{port}") for member, port in ports.items()
    }


def write_policy(directory: Path, *patterns: str) -> Path:
    """A policy in which each pattern gives a data class of its own."""
    entries = "".join(
        f'[[assets]]\npattern = "{pattern}"\ndata_class = "class{index}"\n'
        for index, pattern in enumerate(patterns)
    )
    (directory / "site/policy.toml").write_text(f'rules = "policy.cedar"\n{entries}')
    rules = "".join(
        f'@id("{action}") permit(principal, action == Action::"{action}", resource);\n'
        for action in ("materialize", "include")
    )
    (directory / "site/policy.cedar").write_text(rules)
    return directory / "site/policy.toml"


def create_and_list_warnings(directory: Path, node_dirs: dict[str, NodeDirectory]) -> Any:
    """Found a coalition of two by the policy. Returns what its drafter was told."""
    result = run_comity(
        *("coalition", "new", "--name", "study", "--home", node_dirs[NORTH].path, "--json", "--force"),
        *("--card", node_dirs[NORTH].card, "--card", node_dirs[SOUTH].card),
        *("--taxonomy", directory / "site/taxonomy.toml", "--policy", directory / "site/policy.toml"),
        *("--out", directory / "co.toml"),
    ).json
    return result["warnings"]


@pytest.mark.slow
def test_misspelled_member_is_reported_by_every_relevant_command(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    policy = write_policy(temp_dir, "clinic-nord.example/**")
    cards = ("--card", node_dirs[NORTH].card, "--card", node_dirs[SOUTH].card)
    (warning,) = create_and_list_warnings(temp_dir, node_dirs)
    assert (warning["file"], warning["line"], warning["hint"]) == (str(policy), 3, MEANT)
    assert MISSPELT in warning["message"]
    file = temp_dir / "co.toml"
    south = ("--home", node_dirs[SOUTH].path)
    for arguments in (
        ("policy", "lint", policy, *cards),
        ("coalition", "show", file),
        ("coalition", "sign", file, *south),
    ):
        output = run_comity(*arguments).output
        assert f"{MISSPELT} [pattern_unmatched] ({MEANT})" in output, arguments
    run_comity("policy", "lint", policy, *cards, "--strict", status=1)
    run_comity("coalition", "join", file, *south)
    assert MISSPELT in run_comity("policy", "lint", policy, *south).output
    assert MISSPELT in run_comity("node", "doctor", "--home", node_dirs[SOUTH].path, status=None).output
    write_policy(temp_dir, "clinic-nord.example/**", "*/new")
    published = run_comity(
        "policy", "publish", policy, *south, "--accept-loss", "--out", temp_dir / "next.toml"
    ).output
    assert f"{policy}:3:1: warning: assets[0].pattern: {MISSPELT}" in published


def test_lint_without_members_suggests_card_option(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    policy = write_policy(temp_dir, "clinic-nord.example/**", "*/**", "*/patients", "visits")
    plain_result = run_comity("policy", "lint", policy, "--json").json
    assert [warning["code"] for warning in plain_result["names"]] == ["pattern_behind", "pattern_unmatched"]
    assert plain_result["members"] is None
    assert "--card FILE" in run_comity("policy", "lint", policy).output
    assert (
        "there is no"
        not in run_comity("policy", "lint", policy, "--home", temp_dir / "none", status=2).output.lower()
    )


def test_pattern_close_to_known_asset_gets_suggestion(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    known = [f"{NORTH}/{path}" for path in ("visits", "patients", "reports/daily", "orders_2025", "marts/a")]

    def list_hints(*patterns: str) -> list[str]:
        return [
            warning["hint"]
            for warning in find_misspelled_patterns([write_policy(temp_dir, *patterns)], known)
        ]

    assert list_hints("*/vists", "*/patients", "*/**") == ["did you mean */visits?"]
    assert list_hints("*/report/daily", f"{NORTH}/reprots/**", "*/reports/dayly") == [
        "did you mean */reports/daily?",
        f"did you mean {NORTH}/reports/**?",
        "did you mean */reports/daily?",
    ]
    # These are for assets to come.
    assert (
        list_hints("*/orders_2025", "*/orders_2026", "*/marts/b", "*/new", "*/reports/*", "*/visits/**") == []
    )
    for pattern in ("visits_clean", "Raw/visits"):
        output = run_comity("policy", "lint", write_policy(temp_dir, pattern), status=2).errors
        assert f"did you mean */{pattern}?" in output
    assert (
        "did you mean"
        not in run_comity("policy", "lint", write_policy(temp_dir, "*/monthly*"), status=2).errors
    )


async def test_policy_is_checked_against_assets_known_to_node(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (temp_dir / "site").mkdir()
    policy = write_policy(temp_dir, "*/plain/vists")
    trial_response = DecisionTrialResponse(0, outdated=[OutdatedAsset(f"{NORTH}/plain/a", ["name"], [SOUTH])])
    monkeypatch.setattr(NodeClient, "reevaluate_decisions", lambda *_: trial_response)
    async with run_solo_node(temp_dir) as node:
        await submit_step(node, build_step_request("plain/visits"))

        draft_result = (
            await run_cli(node, "policy", "publish", policy, "--accept-loss", "--out", temp_dir / "next.toml")
        ).output
        for text in ((await run_cli(node, "policy", "lint", policy)).output, draft_result):
            assert "*/plain/vists doesn't match any asset known to the node" in text
            assert "did you mean */plain/visits?" in text
        assert f"{NORTH}/plain/a contains columns that this draft withholds: name" in draft_result
        assert f"{NORTH}/plain/a was copied to {SOUTH}, which this draft does not allow" in draft_result


@pytest.mark.slow
def test_no_warning_for_incoming_members_or_future_assets(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    policy = write_policy(temp_dir, f"{NORTH}/raw/**", "*/later", f"{SOUTH}/**", "*/**")
    assert create_and_list_warnings(temp_dir, node_dirs) == []
    run_comity("coalition", "sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path)
    run_comity("coalition", "join", temp_dir / "co.toml", "--home", node_dirs[NORTH].path)
    # The rules for a newcomer come first; its card says that it is meant.
    write_policy(temp_dir, f"{UNI}/**", "*/**")
    arguments = (
        "policy",
        "publish",
        policy,
        "--home",
        node_dirs[NORTH].path,
        "--json",
        "--accept-loss",
        "--force",
        "--out",
    )
    warnings = run_comity(*arguments, temp_dir / "next.toml").json["warnings"]
    # The accepted losses are listed as plain text.
    (warning,) = (warning for warning in warnings if warning["code"] != "protection_lost")
    assert f"{UNI}/** does not match the assets of any member" in warning["message"]
    later_warnings = run_comity(*arguments, temp_dir / "next.toml", "--card", node_dirs[UNI].card).json[
        "warnings"
    ]
    assert [warning["code"] for warning in later_warnings if warning["code"] != "protection_lost"] == [
        "draft_replaced"
    ]
    run_comity("coalition", "sign", temp_dir / "next.toml", "--accept-loss", "--home", node_dirs[SOUTH].path)
    run_comity("coalition", "join", temp_dir / "next.toml", "--home", node_dirs[NORTH].path)
    admitted = ("coalition", "admit", node_dirs[UNI].card, "--home", node_dirs[NORTH].path, "--json", "--out")
    warnings = run_comity(*admitted, temp_dir / "more.toml").json["warnings"]
    assert not [warning for warning in warnings if warning["code"].startswith("pattern")]
    assert run_comity("coalition", "show", temp_dir / "more.toml", "--json").json["warnings"] == []


def test_signers_are_warned_about_policy_that_refuses_everything(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    write_policy(temp_dir, "*/**")
    rules = temp_dir / "site/policy.cedar"
    rules.write_text(rules.read_text().replace("permit", '@mode("refuse") @reason("r") forbid'))
    create_and_list_warnings(temp_dir, node_dirs)
    for arguments in (
        ("show", temp_dir / "co.toml"),
        ("sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path),
    ):
        output = run_comity("coalition", *arguments).output
        assert "warning: no rule permits `materialize`, so every step is refused" in output
        assert (
            "2 more warnings not shown. To see all warnings, run:\n  comity coalition show FILE --json"
            in output
        )


@pytest.mark.slow
def test_sign_and_join_reject_second_coalition_with_same_name(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    create_and_list_warnings(temp_dir, node_dirs)
    north = ("--home", node_dirs[NORTH].path)
    run_comity("coalition", "sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path)
    run_comity("coalition", "join", temp_dir / "co.toml", *north)
    create_and_list_warnings(temp_dir, node_dirs)
    before = (temp_dir / "co.toml").read_bytes()
    for word in ("sign", "join"):
        output = run_comity("coalition", word, temp_dir / "co.toml", *north, status=2).errors
        assert "This node already belongs to another coalition named" in output
    assert (temp_dir / "co.toml").read_bytes() == before


def test_owner_rules_are_linted_against_active_policy(
    temp_dir: Path, node_dirs: dict[str, NodeDirectory]
) -> None:
    write_policy(temp_dir, "*/patients")
    create_and_list_warnings(temp_dir, node_dirs)
    run_comity("coalition", "sign", temp_dir / "co.toml", "--home", node_dirs[SOUTH].path)
    run_comity("coalition", "join", temp_dir / "co.toml", "--home", node_dirs[NORTH].path)
    rules = temp_dir / "own.cedar"
    out = temp_dir / "own.record"
    permits = (temp_dir / "site/policy.cedar").read_text()
    forbid_rule = (
        '@id("x") @mode("refuse") @reason("r")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"%s");\n'
    )
    options = ("--rules", rules, "--home", node_dirs[NORTH].path, "--strict", "--out", out)
    arguments = ("owner-policy", "publish", "--consent", "class0=live", *options)
    rules.write_text(forbid_rule % "clas0")
    output = run_comity(*arguments, status=2).errors
    assert "unknown name `clas0` (class0?)" in output
    # Rules that only forbid permit nothing.
    assert "no rule permits `materialize`, so every step is refused" in output
    assert not out.exists()
    rules.write_text(permits + forbid_rule % "class0")
    assert run_comity(*arguments).errors == ""


async def test_warns_about_repeated_withdrawal_and_unknown_member(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:

        async def read_errors(*arguments: object) -> str:
            return (await run_cli(node, *arguments)).errors

        await read_errors("transition", "publish", "--asset", f"{NORTH}/released")
        (row,) = await node.call_api(NodeClient.list_transitions, "reader")
        assert "already been withdrawn" not in await read_errors("transition", "withdraw", row["transition"])
        assert "has already been withdrawn" in await read_errors("transition", "withdraw", row["transition"])
        assert f"did you mean {NORTH}?" in await read_errors(
            "credential", "list", "--member", "clinic-nord.example"
        )
        assert await read_errors("credential", "list", "--member", NORTH) == ""


async def test_empty_list_reports_unknown_filter_value(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        for arguments, message in {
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
            errors = (await run_cli(node, *arguments)).errors
            assert message in errors if message else errors == "", arguments
        output = (
            await run_cli(node, "intent", "list", "--outcome", "refuse", "--since", "2026-01-31")
        ).output
        assert output == "No intents.\nThe list is filtered by --since 2026-01-31 --outcome refuse.\n"


async def test_transition_list_filters_by_signer_and_overlapping_pattern(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        for pattern in (f"{NORTH}/**", f"{NORTH}/released"):
            await run_cli(node, "transition", "publish", "--asset", pattern)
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
            result = await run_cli(node, "transition", "list", *options, "--json")
            assert len(result.json) == count, options
            assert ("--member DOMAIN" in result.errors) == ("operator/me" in options)


def test_cedar_file_can_be_linted_but_not_read_as_policy(temp_dir: Path) -> None:
    rules = temp_dir / "own.cedar"
    rules.write_text(
        '@id("small") @mode("restrict") @reason("few") @obliges("min_group_rows(rows=3)")\n'
        'forbid (principal, action == Action::"materialize", resource);'
    )
    output = run_comity("policy", "lint", rules).output
    assert (
        "small, for the assets it matches: filter out groups with fewer than 3 rows, grouped by `rows_by`;"
        in output
    )
    with pytest.raises(ConfigError, match="contains only Cedar rules"):
        read_policy(rules)


def test_template_and_demo_policies_pass_strict_lint(temp_dir: Path) -> None:
    run_comity("policy", "template", temp_dir / "site")
    for folder in (ROOT / "scripts/demo_main/site", temp_dir / "site"):
        arguments = (
            "policy",
            "lint",
            folder / "policy.toml",
            "--taxonomy",
            folder / "taxonomy.toml",
            "--strict",
        )
        assert "0 errors, 0 warnings." in run_comity(*arguments).output


def test_draft_warns_about_newly_shared_assets(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "comity.node.cli.membership.draft_consequences.describe_newly_shared_assets", lambda *_: ["Shared."]
    )
    home = in_process_nodes.create_coalition(temp_dir, (NORTH,))[NORTH]
    run_comity("policy", "template", temp_dir / "new")
    arguments = ("policy", "publish", temp_dir / "new/policy.toml", "--accept-loss", "--home", home.path)
    assert "Shared." in run_comity(*arguments, "--out", temp_dir / "next.toml").output


def test_diff_shows_changed_execution_modes_of_purpose(capsys) -> None:
    before, after = ({"columns": [], "ways": [mode]} for mode in ("dry_run", "staged"))
    change = {"what": "purpose", "name": "study", "change": "changed", "before": before, "after": after}
    print_draft_changes(Console(), [change], 0)
    assert "- execution modes dry_run\n      + execution modes staged" in capsys.readouterr().out


def test_diff_shows_only_the_name_of_a_new_purpose_without_settings(capsys) -> None:
    after = {"columns": [], "ways": []}
    change = {"what": "purpose", "name": "study", "change": "added", "before": None, "after": after}
    print_draft_changes(Console(), [change], 0)
    assert capsys.readouterr().out.endswith("  + purpose study\n")
