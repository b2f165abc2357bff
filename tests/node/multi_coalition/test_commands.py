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
    *("release list", "worker list", "observe report", "why released", "why released.sex"),
    *("uses secret_patients", "lineage show secret_patients", "verification list secret_patients"),
    *("intent explain --asset released --input secret_patients", "coalition proposals"),
)  # fmt: skip


def test_list_commands_cover_all_coalitions_by_default(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    north.make("secret_patients")
    north.make("released", "secret_patients", columns=["sex"])
    said = {each: run_comity(*each.split(), "--home", north.home, status=None) for each in LISTS}
    assert {each: answer.errors for each, answer in said.items() if answer.status > 1} == {}
    assert [line for line in said["intent list"].output.splitlines() if "==" in line] == [
        "== home ==",
        "== study ==",
    ]

    # A draft names the internal assets that partners would decide on.
    site = here.write_policy_files("wrong", HOME_POLICY)
    words = ("policy", "publish", site / "policy.toml", "--out", site / "next", "--coalition", "study")
    assert any(each.endswith(f"sizes: {NORTH}/secret_patients.") for each in north.comity(*words)["warnings"])


def test_ambiguous_coalition_error_lists_choices(here: StudyHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    north, _ = create_clinic_and_institute(here)
    for words in ("owner-policy publish --consent *=live", "intent list --json", "coalition leave"):
        said = north.run_for_output(*words.split(), status=2)
        assert "More than one coalition matches: home, study" in said
        assert "--coalition NAME" in said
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
    here.create_coalition("later", [north], STUDY_POLICY)
    assert len(north.comity("node", "status")["members"]) == 1


def test_rules_stop_applying_after_leaving_coalition_until_rejoining(
    here: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.periodic_tasks.POLL_INTERVAL_S", 0.3)
    north, institute = create_clinic_and_institute(here, "", build_asset_rule("released", REFUSED))
    north.comity("coalition", "leave", "--at-once", "--coalition", "study")
    wait_until_truthy(lambda: north.step("released").outcome == "execute")
    wait_until_truthy(lambda: institute.reader().get_status()["reachable"] == 1)
    # The only coalition that is left needs no name.
    assert north.comity("node", "status")["quorum"] == 1
    assert "only coalition" in north.run_for_output("coalition", "leave", "--at-once", status=2)
    rows = north.comity("coalition", "list")
    assert [(row["name"], row["part"]) for row in rows] == [("home", "member"), ("study", "left")]
    north.comity("coalition", "join", rows[1]["file"])
    here.wait_until_connected(north, "study")
    assert north.step("released").outcome == "refuse"


def steward(member: StudyMember, *coalitions: str) -> tuple[Path, list[str]]:
    """A person's key, with a credential in each of some coalitions."""
    key = member.home.parent / "steward.pem"
    run_comity("key", "new", key)
    issue = ("credential", "issue", "--subject", "steward/1", "--kind", "person", "--class", "data-steward")
    public = ("--public", key.with_suffix(".pub.json"))
    return key, [member.comity(*issue, *public, "--coalition", each)["record"] for each in coalitions]


def ticketed(member: StudyMember, key: Path, credential: str, run: str) -> Any:
    file = key.with_name(f"{run}.ticket")
    words = ("--key", key, "--credential", credential, "--job", "job", "--asset", "**", "--run", run)
    member.comity("ticket", *words, "--out", file)
    ticket = base64.b64encode(file.read_bytes()).decode()
    return lambda: member.step("released", run=run, ticket=ticket)


def test_ticket_and_revocation_apply_to_every_coalition(here: StudyHarness) -> None:
    asked = build_asset_rule("released", REFUSED, "context.ticket")
    north, _ = create_clinic_and_institute(here, asked, asked)
    key, (at_home, in_study) = steward(north, "home", "study")
    north.record_outputs(ticketed(north, key, at_home, "first")())
    later = ticketed(north, key, in_study, "second")
    assert len(north.comity("credential", "revoke", at_home)["elsewhere"]) == 1
    assert later().outcome == "refuse"
    for name in ("home", "study"):
        assert len(north.list_records(name, "revocation")) >= 1


def test_missing_credential_in_one_coalition_suggests_working_command(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    agent = CredentialHolder.create(north, "agent").issue_credential("--coalition", "home")
    with pytest.raises(NodeError, match="study") as raised:
        north.step("released", credential=agent.credential)
    given = {"CLASS": "data-steward", "FILE": agent.key.with_suffix(".pub.json"), "PATTERN": "released"}
    north.comity(*(given.get(each, each) for each in raised.value.hint.partition(": comity ")[2].split()))
    newest = north.comity("agent", "list")[0]["credentials"][0]
    assert (newest["coalition_name"], newest["reads"], newest["makes"]) == (
        "study",
        [f"{NORTH}/released"],
        [],
    )

    key, (at_home,) = steward(north, "home")
    with pytest.raises(NodeError, match="study") as raised:
        ticketed(north, key, at_home, "first")()
    given = {"CLASS": "data-steward", "FILE": key.with_suffix(".pub.json"), "PATTERN": "released"}
    north.comity(*(given.get(each, each) for each in raised.value.hint.partition(": comity ")[2].split()))
    assert ticketed(north, key, at_home, "second")().outcome in ("execute", "restrict")


@pytest.mark.quick
def test_why_omits_causes_for_other_columns(here: StudyHarness) -> None:
    north = here.member(NORTH)
    for name, column in (("home", "email"), ("study", "ward")):
        classes = {"email": "plain", "ward": "plain", "days": "plain", column: "personal"}
        listed = ", ".join(f'{each} = "{given}"' for each, given in classes.items())
        here.create_coalition(
            name,
            [north],
            build_policy_toml({"*/released": f"out\ncolumns = {{ {listed} }}"}),
            NOTHING_PERSONAL,
        )
    north.make("released", columns=["email", "ward", "days"])
    said = north.run_for_output("why", "released.email", "--coalition", "study").partition("Intent")[0]
    assert ("another coalition" in said, "because" in said, "[" in said) == (True, False, False)
    # Each coalition drops one column. One line above their parts has both.
    first, second, *_ = north.run_for_output("why", "released").splitlines()
    assert first.startswith(f"{NORTH}/released was written without the columns email, ward: personal_column")
    assert second == "== home =="
    said = north.run_for_output("why", "released", "--column", "email")
    assert said.startswith(
        f"The permit for {NORTH}/released does not allow the column email: personal_column"
    )
    assert "no rule drops it" not in said


@pytest.mark.quick
def test_output_with_column_withheld_by_wildcard_is_not_recorded(here: StudyHarness) -> None:
    """Steps of earlier releases do that."""
    north = here.member(NORTH)
    entry = 'out\ncolumn_classes = { personal = ["*email"] }'
    here.create_coalition("home", [north], build_policy_toml({"*/released": entry}), NOTHING_PERSONAL)
    answer = north.step("released")
    (output,) = answer.outputs
    with pytest.raises(NodeError, match="contact_email is withheld by a wildcard"):
        north.record_outputs(replace(answer, outputs=[replace(output, columns=["contact_email", "days"])]))
    assert north.record_outputs(replace(answer, outputs=[replace(output, columns=["days"])]))


def test_restore_recovers_every_coalition(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    north.make("secret_patients")
    north.make("released", "secret_patients")
    north.comity("node", "backup", here.place / "backup")
    north.stop()
    again = StudyMember(NORTH, here.place / "again")
    key = north.home / "keys/organization.pem"
    run_comity("node", "restore", here.place / "backup", again.home, "--organization-key", key)
    here.start(again)
    for name in ("home", "study"):
        here.wait_until_connected(again, name)
    again.make("released", "secret_patients")
    at_home, in_study = (
        again.get_latest_version("released", name)["generation"] for name in ("home", "study")
    )
    assert at_home == in_study > 1


@pytest.mark.parametrize("words", ["key renew", "key lost node"])
def test_key_replacement_issues_certificate_in_every_coalition(here: StudyHarness, words: str) -> None:
    north, _ = create_clinic_and_institute(here)
    before = [len(north.list_records(name, "node_certificate")) for name in ("home", "study")]
    if "lost" in words:
        north.stop()
    north.comity(*words.split())
    if "lost" in words:
        here.start(north)
    for name, count in zip(("home", "study"), before, strict=True):
        wait_until_truthy(
            lambda name=name, count=count: len(north.list_records(name, "node_certificate")) > count
        )
    here.wait_until_connected(north, "home")
    assert north.step("secret_patients").outcome == "execute"


def test_versions_carry_over_to_successor_coalition_on_same_node(here: StudyHarness) -> None:
    north = here.member(NORTH)
    institute = here.member("institute.example")
    here.create_coalition("study", [north, institute], HOME_POLICY)
    north.make("secret_patients")
    institute.stop()
    file = here.place / "successor.toml"
    old = north.home / "coalition.toml"
    north.comity("coalition", "succeed", old, "--card", north.home / "card.toml", "--out", file)
    here.join(file, [north])
    assert sorted(row["part"] for row in north.comity("coalition", "list")) == ["member", "succeeded"]
    north.make("released", "secret_patients")
    rows = north.reader().get_lineage("released")["actuations"]
    assert [row["asset"].partition("/")[2] for row in rows] == ["released", "secret_patients"]


def test_audit_mode_applies_to_every_coalition(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here, "", build_asset_rule("released", REFUSED))
    north.comity("observe", "start", "*/**")
    assert north.step("released").outcome == "ungoverned"
    north.comity("observe", "end", "*/**")
    assert north.step("released").outcome == "refuse"


def test_stolen_key_is_revoked_in_every_coalition(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    steward(north, "home", "study")
    north.comity("key", "stolen", "steward/1")
    for name in ("home", "study"):
        rows = north.comity("credential", "list", "--coalition", name)
        assert [row["state"] for row in rows if row["subject"].endswith("steward/1")] == ["revoked"]


def test_new_organization_key_is_usable_once_every_coalition_lists_it(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here)
    key = here.place / "organization-2.pem"
    run_comity("key", "new", key)
    for name, others in (("home", []), ("study", [institute])):
        file = here.place / f"{name}.toml"
        old = north.home / "keys/organization.pub.json"
        north.comity("coalition", "rekey", "--add", key, "--drop", old, "--out", file, "--coalition", name)
        for member in others:
            member.comity("coalition", "sign", file)
        for member in (north, *others):
            member.comity("coalition", "join", file)
        if not others:
            said = north.run_for_output("key", "renew", "--organization-key", key, status=2)
            assert "The latest epoch of study doesn't list this key" in said
    north.comity("key", "renew", "--organization-key", key, "--again", "all")
    here.restart(north)
    for name in ("home", "study"):
        here.wait_until_connected(north, name)
    assert north.step("released").outcome == "execute"


def test_step_returns_intent_from_coalition_that_needs_approval(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here, build_asset_rule("released", DEFERRED, APPROVED))
    north.make("secret_patients")
    form = north.build_step_request("released", "secret_patients", wait_s=0.0)
    north.bridge.submit_step(form)
    wait_until_truthy(lambda: north.list_records("study", "permit"))
    answer = north.bridge.submit_step(form)
    assert [row["intent"] for row in north.reader("home").list_waiting_intents()] == [answer.intent]
    assert "== study ==\nNo matching record in this coalition" in north.run_for_output(
        "why", answer.intent[:16]
    )
    (seen,) = wait_until_truthy(institute.reader().list_intents)
    assert "from another coalition's data" in institute.run_for_output("intent", "show", seen["intent"])
    create_approver(north, "home")(answer.intent)
    north.record_outputs(north.bridge.get_step(answer.intent, 10.0))


def test_downstream_assets_of_internal_asset_include_partner_assets(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here)
    north.make("secret_patients")
    north.make("released", "secret_patients")
    institute.make("pooled", f"{NORTH}/released")
    # The clinic holds the partner's record once it has read it.
    north.make("secret_report", "institute.example/pooled")
    made = north.comity("uses", "secret_patients", "--made")["made"]
    assert [(row["asset"].partition("/")[2], row["versions"]) for row in made] == [
        ("released", 1),
        ("pooled", 1),
        ("secret_report", 1),
    ]


def test_preview_starts_and_ends_in_every_coalition(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    north.comity("preview", "start", "pr-1", "--class", "data-steward")
    assert north.step("released", credential="preview/pr-1").outcome == "execute"
    assert len(north.comity("preview", "end", "pr-1", "--coalition", "home")["credentials"]) == 2
    assert north.comity("preview", "end", "pr-1")["credentials"] == []
