"""Tests commands on a node with several coalitions: which coalition they select, and what applies to all."""

from __future__ import annotations

import base64
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agents import CredentialHolder
from comity.node.client import NodeError
from command_line import run_comity
from study_coalitions import (
    APPROVED,
    DEFERRED,
    HOME_POLICY,
    NORTH,
    NOTHING_PERSONAL,
    REFUSED,
    STUDY_POLICY,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    create_clinic_and_institute,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

LISTS = (
    *("waiting", "withheld", "node status", "node doctor", "config check", "intent list", "decision list"),
    *("credential list", "credential revocations", "coalition list", "transition list"),
    *("release list", "worker list", "audit-mode report", "why released", "why released.sex"),
    *("uses secret_patients", "lineage show secret_patients", "verification list secret_patients"),
    *("intent explain --asset released --input secret_patients", "coalition proposals"),
)  # fmt: skip


def test_list_commands_cover_all_coalitions_by_default(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    north.materialize("released", "secret_patients", columns=["sex"])
    results = {command: run_comity(*command.split(), "--home", north.home, status=None) for command in LISTS}
    assert {command: result.errors for command, result in results.items() if result.status > 1} == {}
    assert [line for line in results["intent list"].output.splitlines() if "==" in line] == [
        "== home ==",
        "== study ==",
    ]

    # A draft names the internal assets that partners would decide on.
    site = study_harness.write_policy_files("wrong", HOME_POLICY)
    arguments = (
        "policy",
        "publish",
        site / "policy.toml",
        "--out",
        site / "next",
        "--coalition",
        "study",
        "--accept-loss",
    )
    assert any(
        warning["message"].endswith(f"sizes: {NORTH}/secret_patients.")
        for warning in north.comity(*arguments)["warnings"]
    )


def test_ambiguous_coalition_error_lists_choices(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    for command in ("owner-policy publish --consent *=live", "intent list --json", "coalition leave"):
        output = north.run_for_output(*command.split(), status=2)
        assert "More than one coalition matches: home, study" in output
        assert "--coalition NAME" in output
    assert "Its coalitions are: home, study" in north.run_for_output(
        "intent", "list", "--coalition", "stdy", status=2
    )
    monkeypatch.setenv("COMITY_COALITION", "study")
    assert len(north.comity("node", "status")["members"]) == 2
    # The variable may name a coalition before the home has joined it.
    monkeypatch.setenv("COMITY_COALITION", "later")
    assert "not in a coalition named 'later'" in north.run_for_output(
        "owner-policy", "publish", "--consent", "*=live", status=2
    )
    study_harness.create_coalition("later", [north], STUDY_POLICY)
    assert len(north.comity("node", "status")["members"]) == 1


def test_rules_stop_applying_after_leaving_coalition_until_rejoining(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.periodic_tasks.POLL_INTERVAL_S", 0.3)
    north, institute = create_clinic_and_institute(study_harness, "", build_asset_rule("released", REFUSED))
    north.comity("coalition", "leave", "--immediately", "--coalition", "study")
    wait_until_truthy(lambda: north.step("released").outcome == "execute")
    wait_until_truthy(lambda: institute.reader().get_status()["reachable"] == 1)
    # The only coalition that is left needs no name.
    assert north.comity("node", "status")["quorum"] == 1
    assert "only coalition" in north.run_for_output("coalition", "leave", "--immediately", status=2)
    rows = north.comity("coalition", "list")
    assert [(row["name"], row["part"]) for row in rows] == [("home", "member"), ("study", "left")]
    north.comity("coalition", "join", rows[1]["file"])
    study_harness.wait_until_connected(north, "study")
    assert north.step("released").outcome == "refuse"


def create_steward(member: StudyMember, *coalitions: str) -> tuple[Path, list[str]]:
    """A person's key, with a credential in each of some coalitions."""
    key = member.home.parent / "steward.pem"
    run_comity("key", "new", key)
    issue_command = (
        "credential",
        "issue",
        "--subject",
        "steward/1",
        "--kind",
        "person",
        "--class",
        "data-steward",
    )
    public = ("--public", key.with_suffix(".pub.json"))
    return key, [
        member.comity(*issue_command, *public, "--coalition", coalition)["record"] for coalition in coalitions
    ]


def build_ticketed_step(member: StudyMember, key: Path, credential: str, run: str) -> Any:
    file = key.with_name(f"{run}.ticket")
    arguments = ("--key", key, "--credential", credential, "--job", "job", "--asset", "**", "--run", run)
    member.comity("ticket", *arguments, "--out", file)
    ticket = base64.b64encode(file.read_bytes()).decode()
    return lambda: member.step("released", run=run, ticket=ticket)


def test_ticket_and_revocation_apply_to_every_coalition(study_harness: StudyHarness) -> None:
    ticket_rule = build_asset_rule("released", REFUSED, "context.ticket")
    north, _ = create_clinic_and_institute(study_harness, ticket_rule, ticket_rule)
    key, (home_credential, study_credential) = create_steward(north, "home", "study")
    north.record_outputs(build_ticketed_step(north, key, home_credential, "first")())
    later = build_ticketed_step(north, key, study_credential, "second")
    assert len(north.comity("credential", "revoke", home_credential)["elsewhere"]) == 1
    assert later().outcome == "refuse"
    for name in ("home", "study"):
        assert len(north.list_records(name, "revocation")) >= 1


def test_missing_credential_in_one_coalition_suggests_working_command(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    agent = CredentialHolder.create(north, "agent").issue_credential("--coalition", "home")
    with pytest.raises(NodeError, match="study") as raised:
        north.step("released", credential=agent.credential)
    placeholders = {
        "CLASS": "data-steward",
        "FILE": agent.key.with_suffix(".pub.json"),
        "PATTERN": "released",
    }
    north.comity(
        *(
            placeholders.get(argument, argument)
            for argument in raised.value.hint.partition(": comity ")[2].split()
        )
    )
    newest = north.comity("agent", "list")[0]["credentials"][0]
    assert (newest["coalition_name"], newest["reads"], newest["makes"]) == (
        "study",
        [f"{NORTH}/released"],
        [],
    )

    key, (home_credential,) = create_steward(north, "home")
    with pytest.raises(NodeError, match="study") as raised:
        build_ticketed_step(north, key, home_credential, "first")()
    placeholders = {"CLASS": "data-steward", "FILE": key.with_suffix(".pub.json"), "PATTERN": "released"}
    north.comity(
        *(
            placeholders.get(argument, argument)
            for argument in raised.value.hint.partition(": comity ")[2].split()
        )
    )
    assert build_ticketed_step(north, key, home_credential, "second")().outcome in ("execute", "restrict")


@pytest.mark.quick
def test_why_omits_causes_for_other_columns(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    for name, column in (("home", "email"), ("study", "ward")):
        classes = {"email": "plain", "ward": "plain", "days": "plain", column: "personal"}
        listed = ", ".join(f'{column_name} = "{data_class}"' for column_name, data_class in classes.items())
        study_harness.create_coalition(
            name,
            [north],
            build_policy_toml({"*/released": f"out\ncolumns = {{ {listed} }}"}),
            NOTHING_PERSONAL,
        )
    north.materialize("released", columns=["email", "ward", "days"])
    output = north.run_for_output("why", "released.email", "--coalition", "study").partition("Intent")[0]
    assert ("other organizations" in output, "because" in output, "[" in output) == (True, False, False)
    # Each coalition drops one column. One line above their parts has both.
    first, second, *_ = north.run_for_output("why", "released").splitlines()
    assert first.startswith(f"{NORTH}/released was written without the columns email, ward: personal_column")
    assert second == "== home =="
    output = north.run_for_output("why", "released", "--column", "email")
    assert output.startswith(
        f"The permit for {NORTH}/released does not allow the column email: personal_column"
    )
    assert "no rule drops it" not in output


@pytest.mark.quick
def test_output_with_column_withheld_by_wildcard_is_not_recorded(study_harness: StudyHarness) -> None:
    """Steps of earlier releases do that."""
    north = study_harness.member(NORTH)
    entry = 'out\ncolumn_classes = { personal = ["*email"] }'
    study_harness.create_coalition(
        "home", [north], build_policy_toml({"*/released": entry}), NOTHING_PERSONAL
    )
    response = north.step("released")
    (output,) = response.outputs
    with pytest.raises(NodeError, match="contact_email is withheld by a wildcard"):
        north.record_outputs(replace(response, outputs=[replace(output, columns=["contact_email", "days"])]))
    assert north.record_outputs(replace(response, outputs=[replace(output, columns=["days"])]))


def test_restore_recovers_every_coalition(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    north.materialize("released", "secret_patients")
    north.comity("node", "backup", study_harness.directory / "backup")
    north.stop()
    restored_member = StudyMember(NORTH, study_harness.directory / "again")
    key = north.home / "keys/organization.pem"
    run_comity(
        "node", "restore", study_harness.directory / "backup", restored_member.home, "--organization-key", key
    )
    study_harness.start(restored_member)
    for name in ("home", "study"):
        study_harness.wait_until_connected(restored_member, name)
    restored_member.materialize("released", "secret_patients")
    home_generation, study_generation = (
        restored_member.get_latest_version("released", name)["generation"] for name in ("home", "study")
    )
    assert home_generation == study_generation > 1


@pytest.mark.parametrize("command", ["key renew", "key lost node"])
def test_key_replacement_issues_certificate_in_every_coalition(
    study_harness: StudyHarness, command: str
) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    before = [len(north.list_records(name, "node_certificate")) for name in ("home", "study")]
    if "lost" in command:
        north.stop()
    north.comity(*command.split())
    if "lost" in command:
        study_harness.start(north)
    for name, count in zip(("home", "study"), before, strict=True):
        wait_until_truthy(
            lambda name=name, count=count: len(north.list_records(name, "node_certificate")) > count
        )
    study_harness.wait_until_connected(north, "home")
    assert north.step("secret_patients").outcome == "execute"


def test_versions_carry_over_to_successor_coalition_on_same_node(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member("institute.example")
    study_harness.create_coalition("study", [north, institute], HOME_POLICY)
    north.materialize("secret_patients")
    institute.stop()
    file = study_harness.directory / "successor.toml"
    old = north.home / "coalition.toml"
    north.comity("coalition", "create-successor", old, "--card", north.home / "card.toml", "--out", file)
    study_harness.join(file, [north])
    assert sorted(row["part"] for row in north.comity("coalition", "list")) == ["member", "succeeded"]
    north.materialize("released", "secret_patients")
    rows = north.reader().get_lineage("released")["actuations"]
    assert [row["asset"].partition("/")[2] for row in rows] == ["released", "secret_patients"]


def test_audit_mode_applies_to_every_coalition(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness, "", build_asset_rule("released", REFUSED))
    north.comity("audit-mode", "start", "*/**")
    assert north.step("released").outcome == "ungoverned"
    north.comity("audit-mode", "end", "*/**")
    assert north.step("released").outcome == "refuse"


def test_stolen_key_is_revoked_in_every_coalition(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    create_steward(north, "home", "study")
    north.comity("key", "stolen", "steward/1")
    for name in ("home", "study"):
        rows = north.comity("credential", "list", "--coalition", name)
        assert [row["state"] for row in rows if row["subject"].endswith("steward/1")] == ["revoked"]


def test_new_organization_key_is_usable_once_every_coalition_lists_it(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    key = study_harness.directory / "organization-2.pem"
    run_comity("key", "new", key)
    for name, others in (("home", []), ("study", [institute])):
        file = study_harness.directory / f"{name}.toml"
        old = north.home / "keys/organization.pub.json"
        north.comity("coalition", "rekey", "--add", key, "--drop", old, "--out", file, "--coalition", name)
        for member in others:
            member.comity("coalition", "sign", file)
        for member in (north, *others):
            member.comity("coalition", "join", file)
        if not others:
            output = north.run_for_output("key", "renew", "--organization-key", key, status=2)
            assert "The latest epoch of study doesn't list this key" in output
    north.comity("key", "renew", "--organization-key", key, "--re-sign", "all")
    study_harness.restart(north)
    for name in ("home", "study"):
        study_harness.wait_until_connected(north, name)
    assert north.step("released").outcome == "execute"


def test_step_returns_intent_from_coalition_that_needs_approval(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(
        study_harness, build_asset_rule("released", DEFERRED, APPROVED)
    )
    north.materialize("secret_patients")
    request = north.build_step_request("released", "secret_patients", wait_s=0.0)
    north.bridge.submit_step(request)
    wait_until_truthy(lambda: north.list_records("study", "permit"))
    response = north.bridge.submit_step(request)
    assert [row["intent"] for row in north.reader("home").list_waiting_intents()] == [response.intent]
    assert "== study ==\nNo matching record in this coalition" in north.run_for_output(
        "why", response.intent[:16]
    )
    (seen,) = wait_until_truthy(institute.reader().list_intents)
    assert "from another coalition's data" in institute.run_for_output("intent", "show", seen["intent"])
    create_approver(north, "home")(response.intent)
    north.record_outputs(north.bridge.get_step(response.intent, 10.0))


def test_downstream_assets_of_internal_asset_include_partner_assets(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    north.materialize("released", "secret_patients")
    institute.materialize("pooled", f"{NORTH}/released")
    # The clinic holds the partner's record once it has read it.
    north.materialize("secret_report", "institute.example/pooled")
    derived_assets = north.comity("uses", "secret_patients", "--downstream")["made"]
    assert [(row["asset"].partition("/")[2], row["versions"]) for row in derived_assets] == [
        ("released", 1),
        ("pooled", 1),
        ("secret_report", 1),
    ]


def test_preview_starts_and_ends_in_every_coalition(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.comity("preview", "start", "pr-1", "--class", "data-steward")
    assert north.step("released", credential="preview/pr-1").outcome == "execute"
    assert len(north.comity("preview", "end", "pr-1", "--coalition", "home")["credentials"]) == 2
    assert north.comity("preview", "end", "pr-1")["credentials"] == []
