"""Tests `comity code` with full nodes: reviewed code runs repeatedly, and other code is deferred with a reason."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from agents import CredentialHolder, create_agent, create_officer
from comity.node.client import NodeError, OutputSpec, SourceManifest, StartRequest, StepResponse
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec, RunStatusRequest
from comity.node.core import code_file_lists
from comity.node.intents import submitted_records
from comity.node.maintenance.pruning_plan import open_store, plan_pruning
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing import code_reviews
from comity.node.signing.context import now
from comity.steps.evidence.sources_for_review import find_asset_sources
from command_line import run_comity
from older_stores import execute_sql
from organizations import DIGEST
from shifted_clock import ShiftedClock
from study_coalitions import (
    INSTITUTE,
    NORTH,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)

NEEDS = '@mode("defer") @reason("code_not_reviewed") @needs("code_review{}")'
HOME_RULE = build_asset_rule(
    "letters",
    NEEDS.format(""),
    "!context.code_by_agent || context.code_reviewer_members.contains(principal.member)",
) + build_asset_rule("released", NEEDS.format("(class=officer)"), 'context.code_reviews.contains("officer")')
OWNER_REVIEW_RULE = build_asset_rule(
    "pooled", NEEDS.format(f"(member={NORTH})"), f'context.code_reviewer_members.contains("{NORTH}")'
)


class Checkout:
    """A project with one asset, which imports a module."""

    def __init__(self, folder: Path, asset: str) -> None:
        self.folder = folder
        self.asset = asset
        folder.mkdir()
        (folder / "pyproject.toml").write_text('[project]\nname = "work"\n')
        source = (
            f"import dagster as dg\nimport wording\n\n@dg.asset\ndef {asset}():\n    return wording.TEXT\n"
        )
        (folder / "assets.py").write_text(source)
        governed = (
            "from comity.dagster_bridge import govern\n\ndefs = govern(dg.Definitions(assets=[assets.{}]))\n"
        )
        (folder / "definitions.py").write_text(
            f"import assets\nimport dagster as dg\n{governed.format(asset)}"
        )
        self.change("first")

    def change(self, text: str) -> None:
        (self.folder / "wording.py").write_text(f"TEXT = {text!r}\n")

    @property
    def lists(self) -> list[dict[str, str]]:
        (sources,) = find_asset_sources(self.folder, [self.asset])
        return sources.file_lists

    def run(self, member: StudyMember, **changes: Any) -> StepResponse:
        """The answer to a step with this code, once the members have voted."""
        sources = SourceManifest(self.lists, {self.asset: list(range(len(self.lists)))})
        intent = member.step(self.asset, sources=sources, wait_s=0.0, **changes).intent
        return wait_until_truthy(
            lambda: (response := member.bridge.get_step(intent)).causes + response.outputs and response
        )

    def sign(self, holder: CredentialHolder, verb: str, *arguments: object, status: int = 0) -> Any:
        signer_options = ("--key", holder.key, "--credential", holder.credential, "--yes")
        return holder.member.comity(
            "code", verb, *arguments, "--checkout", self.folder, *signer_options, status=status
        )

    def refusal(self, holder: CredentialHolder, *arguments: object) -> str:
        return self.sign(holder, "review", *arguments, status=2)["error"]["message"]


def withdraw(holder: CredentialHolder, record: str, status: int = 0) -> Any:
    signer_options = ("--key", holder.key, "--credential", holder.credential)
    return holder.member.comity("code", "withdraw", record[:12], *signer_options, status=status)


def wait_until_permitted(member: StudyMember, waiting: StepResponse) -> StepResponse:
    response = member.bridge.get_step(waiting.intent, 20.0)
    assert response.outcome == "execute", response
    return response


def describe_needs(response: StepResponse) -> str:
    assert response.outcome == "defer", response
    return " ".join(need.message for need in response.needs)


def test_reviewed_code_runs_until_it_changes_or_review_is_invalidated(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north = study_harness.member(NORTH)
    study_harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}), HOME_RULE)
    work = Checkout(study_harness.directory / "work", "letters")
    agent = create_agent(north, "--asset", "**")
    first = work.run(north)
    assert "(letters: this node has no review on record); no one has a credential" in describe_needs(first)
    ann = create_officer(north)
    bo = create_officer(north)
    work.sign(agent, "author", "letters")
    work.sign(bo, "author", "letters")
    assert "agents can't review" in work.refusal(agent, "letters")
    assert "is an author of this code" in work.refusal(bo, "letters")
    assert "does not cover" in work.refusal(
        CredentialHolder.create(north, "person").issue_credential("--action", "approve", "--asset", "x"), "*"
    )
    assert f"{ann.name} can review it with `comity code review {NORTH}/letters --key" in describe_needs(
        work.run(north)
    )
    assert bo.name not in north.run_for_output("waiting")
    work.sign(ann, "review", first.intent[:16])
    north.record_outputs(wait_until_permitted(north, first))
    (study_harness.directory / "work/unrelated.py").write_text("X = 1\n")
    second = work.run(north)
    north.record_outputs(second)
    assert f"reviewed by spiffe://{NORTH}/{ann.name}" in north.run_for_output(
        "decision", "show", second.intent, "--trace"
    )
    (details,) = north.comity("code", "show", second.intent)
    assert (len(details["authors"]), details["by_agent"], "wording.py" in details["files"]) == (2, True, True)

    work.change("second")
    changed = work.run(north)
    assert changed.needs[0].parameters["changed"] == "wording.py"
    for text in (
        describe_needs(changed),
        north.run_for_output("waiting"),
        north.run_for_output("why", "letters", status=None),
    ):
        assert f"since the review by spiffe://{NORTH}/{ann.name} at " in text
        assert ": changed wording.py)" in text
    check_omitted_output(north, work, ann)
    work.change("third")
    (note,) = work.sign(ann, "review", "letters")["notes"]
    assert f"{changed.intent[:16]} has a different code digest" in note
    assert "changed wording.py" in note
    work.change("second")
    (review,) = work.sign(ann, "review", "*")["statements"]
    wait_until_permitted(north, changed)
    backup = study_harness.directory / "backup"
    north.comity("node", "backup", backup)
    assert "signed with this key" in withdraw(bo, review["record"], 2)["error"]["message"]
    withdraw(ann, review["record"])
    with pytest.raises(NodeError, match="invalidates the permit"):
        north.bridge.start_output(StartRequest(changed.intent, "letters"))
    assert "it was withdrawn" in wait_until_truthy(
        lambda: (response := work.run(north)).needs and describe_needs(response)
    )

    check_held_run_resumes(north, work, ann)
    check_author_withdrawal(north, work, agent, bo)
    check_preview_waits(north, work, ann)
    check_after_restore(study_harness, north, work, backup)
    monkeypatch.setattr(code_reviews, "DAY_S", 0)
    work.change("fourth")
    (expired_review,) = work.sign(ann, "review", "letters", status=1)["statements"]
    assert "is not valid: it expired" in describe_needs(work.run(north))
    monkeypatch.setattr(code_file_lists, "SOURCES_STORED_MAX", 4)
    check_after_pruning(north, work, review, expired_review)


def check_held_run_resumes(north, work, ann) -> None:
    work.change("held")
    sources = SourceManifest(work.lists, {"shop/letters": list(range(len(work.lists)))})
    steps = [LaunchStepSpec("letters", [OutputSpec("shop/letters")])]
    north.bridge.submit_launch(
        LaunchRequest("dagster", "held", "job", DIGEST, steps, purpose="study", holds=True, sources=sources)
    )
    wait_until_truthy(
        lambda: north.bridge.get_run_statuses(RunStatusRequest(["held"]))[0].steps["letters"].needs
    )
    work.sign(ann, "review", "shop/*")
    wait_until_truthy(
        lambda: north.bridge.get_run_statuses(RunStatusRequest(["held"]))[0].standing == "decided"
    )
    work.change("second")


def check_omitted_output(north, work, ann) -> None:
    def list_omitted_rows(asset: str) -> list[Any]:
        sources = SourceManifest(work.lists, {asset: list(range(len(work.lists)))})
        assert north.step([OutputSpec("beds"), OutputSpec(asset)], sources=sources).outcome == "restrict"
        return [row for row in north.comity("waiting") if not row["intent"]]

    second = int(time.time())
    wait_until_truthy(lambda: int(time.time()) > second)
    assert not list_omitted_rows("letters"), "its open request is listed already"
    assert ": changed wording.py)" in north.run_for_output("why", "letters", status=None).partition("\n")[0]
    (row,) = list_omitted_rows("ward/letters")
    assert [asset["asset"] for asset in row["assets"]] == [f"{NORTH}/ward/letters"]
    assert f"comity code review {NORTH}/ward/letters --key" in north.run_for_output("waiting")
    output = north.run_for_output("why", "ward/letters", status=None)
    assert ("is deferred" in output, ": not included (" in output, "refuse" in output) == (True, True, False)
    work.sign(ann, "review", "ward/*")
    assert all(row["intent"] for row in north.comity("waiting"))


def check_author_withdrawal(north, work, agent, person) -> None:
    work.change("shared")
    waiting = work.run(north)
    (word,) = work.sign(agent, "author", "letters")["statements"]
    work.sign(person, "author", "letters")
    withdraw(agent, word["record"])
    wait_until_permitted(north, waiting)
    work.change("second")


def check_preview_waits(north, work, ann) -> None:
    north.comity("preview", "start", "pr-1", "--class", "officer")
    work.change("previewed")
    describe_needs(work.run(north, credential="preview/pr-1"))
    (note,) = work.sign(ann, "review", "letters")["notes"]
    assert "will not apply to the request in preview/pr-1" in note
    wait_until_permitted(north, work.run(north))
    work.change("second")


def check_after_restore(harness, north, work, backup) -> None:
    restore_node(harness, north, backup)
    restored = now()
    north.comity("node", "restore", "--confirm")
    assert "it predates a restore" in describe_needs(work.run(north))
    wait_until_truthy(lambda: now() > restored)


def check_after_pruning(north, work, review, expired_review) -> None:
    for text in ("fifth", "sixth"):
        work.change(text)
        assert ": changed wording.py)" in describe_needs(work.run(north))
    north.stop()
    store = NodeDirectory(north.home).store
    with open_store(store) as opened:
        pruned_rows = set(plan_pruning(opened, now() + 60).rows)
        retained_ids = {record.id.hex() for row, record in opened.iter_records() if row not in pruned_rows}
    assert (review["record"] in retained_ids, expired_review["record"] in retained_ids) == (True, False)
    (before,) = execute_sql(store, "SELECT count(*) FROM file_lists")
    north.comity("node", "prune", "--older-than", 365, "--yes")
    source_counts = dict(execute_sql(store, "SELECT asset, count(*) FROM sources GROUP BY asset"))
    assert source_counts == {f"{NORTH}/letters": 4, f"{NORTH}/ward/letters": 1}
    assert execute_sql(store, "SELECT count(*) FROM file_lists") < [before]


def test_partner_reviews_on_own_node_and_ci_attests_pull_request_reviews(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, institute = create_clinic_and_institute(study_harness, HOME_RULE, OWNER_REVIEW_RULE)
    partner_checkout = Checkout(study_harness.directory / "theirs", "pooled")
    ann = create_officer(north, "--coalition", "study")
    local = create_officer(institute)
    institute.stop()
    own_checkout = Checkout(study_harness.directory / "ours", "pooled")
    (early_review,) = own_checkout.sign(ann, "review", f"{INSTITUTE}/pooled")["statements"]
    study_harness.start(institute)
    wait_until_truthy(
        lambda: [row for row in institute.comity("code", "list") if row["record"] == early_review["record"]]
    )
    study_harness.wait_until_connected(institute, "study")
    institute.record_outputs(partner_checkout.run(institute))

    partner_checkout.change("second")
    waiting = partner_checkout.run(institute)
    assert f"a code review by someone from {NORTH} (pooled: changes since" in describe_needs(waiting)
    assert "this review does not qualify" in partner_checkout.refusal(local, "pooled")
    own_checkout.change("second")
    (details,) = north.comity("code", "show", f"{INSTITUTE}/pooled", "--checkout", own_checkout.folder)
    assert (details["is_awaited"], details["changes"]["changed"]) == (True, ["wording.py"])
    own_checkout.sign(ann, "review", f"{INSTITUTE}/pooled")
    wait_until_permitted(institute, waiting)

    # The first offer is lost.
    with monkeypatch.context() as patch:
        patch.setattr(submitted_records, "list_record_recipients", lambda *_: ())
        own_checkout.change("third")
        own_checkout.sign(ann, "review", f"{INSTITUTE}/pooled")
    wait_until_permitted(institute, own_checkout.run(institute))

    work = Checkout(study_harness.directory / "work", "released")
    ci = CredentialHolder.create(north, "automation")
    for coalition in ("study", "home"):
        ci.issue_credential(
            "--class", "officer", "--action", "approve", "--asset", "**", "--coalition", coalition
        )
    forge_options = (
        "released",
        "--revision",
        "abc1234",
        "--forge-author",
        "Augusta Byron",
        "--forge-reviewer",
    )
    assert "someone other than the authors" in work.refusal(ci, *forge_options, "augusta byron")
    assert "can only report a review recorded by" in work.refusal(ci, "released")
    signed = work.sign(ci, "review", *forge_options, "Bo Diddley")["statements"]
    assert len(signed) == 2
    assert not any(
        b"Augusta" in record.to_bytes() or b"Diddley" in record.to_bytes()
        for record in north.list_records("home", "observation")
    )
    north.record_outputs(work.run(north))
    output = north.run_for_output("code", "show", "released", "--checkout", work.folder)
    assert ("according to CI" in output, "reviewed by" in output) == (True, False)
    letters_checkout = Checkout(study_harness.directory / "letters", "letters")
    letters_checkout.sign(ci, "review", "letters", *forge_options[1:], "Bo Diddley")
    assert "does not satisfy a rule that requires review by a person" in describe_needs(
        letters_checkout.run(north)
    )
    assert len(withdraw(ci, signed[0]["record"])["withdrawn"]) == 2
    assert "it was withdrawn" in describe_needs(work.run(north))


def test_code_show_computes_checkout_digest_without_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    work = Checkout(tmp_path / "work", "letters")
    (details,) = run_comity("code", "show", "letters", "--checkout", work.folder, "--json").json
    assert (details["asset"], details["digest"]) == (
        "letters",
        find_asset_sources(work.folder, ["letters"])[0].digest.hex(),
    )


@pytest.mark.slow
def test_only_review_in_use_is_due_for_renewal_and_needs_reviewer_key(monkeypatch):
    clock = ShiftedClock(monkeypatch)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}), HOME_RULE)
        work = Checkout(harness.directory / "work", "letters")
        ann = create_officer(north, "--days", "300")
        for text in ("first", "second"):
            work.change(text)
            work.sign(ann, "review", "letters")
            north.record_outputs(work.run(north))
        clock.day = 80
        assert "the code review for" in work.run(north).warnings[0]
        (row,) = north.comity("renew", "--check", status=1)["endings"]
        assert "--key FILE" in north.run_for_output("renew", row["id"][:12], "--yes", status=1)
        clock.day = 95
        assert work.run(north).outcome == "defer"
        north.comity("renew", "letters", "--key", ann.key, "--yes")
        assert north.comity("renew", "--check")["endings"] == []
        assert wait_until_permitted(north, work.run(north)).warnings == []
