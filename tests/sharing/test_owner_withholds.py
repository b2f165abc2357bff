"""Tests that an owner's node withholds its vote and its keys from partners' steps, and lists what they wait for."""

from __future__ import annotations

import re
import shlex

import pytest

import comity
from comity.libraries.os_utils.memory_folder import MEMORY_VARIABLE
from comity.node.access_checks.preview_keys import require_preview_consent
from comity.node.client import NodeError, OutputSpec, share_client
from comity.node.client.share_schemas import FetchRangeRequest
from comity.node.intents.execution import sealing_keys
from script_clinic import run_copy_step
from sealed_study import (
    RELEASED,
    SEALED_POLICY,
    build_marked_table,
    create_sealed_study,
    fetch_decryption_keys,
)
from shared_study import create_shared_study
from study_coalitions import (
    INSTITUTE,
    NORTH,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

COLUMNS = ["ward", "days"]


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    with run_study_harness() as harness:
        yield harness


def build_policy(coalition, columns):
    others = "*/pooled/**" if coalition == "study" else "*/**"
    return build_policy_toml({"north.example/released": f"outgoing\nkeep = {columns}", others: "internal"})


def run_printed_command(member, text):
    member.comity(*shlex.split(re.search(r"comity (transition publish .*--coalition \w+)", text)[1]))


@pytest.mark.parametrize("changed", ["home", "study"])
def test_removed_column_is_not_read_from_a_copy_or_a_derived_table(harness, changed):
    north = harness.member(NORTH)
    institute = harness.member(INSTITUTE)
    harness.create_coalition("home", [north], build_policy("home", COLUMNS))
    harness.create_coalition("study", [north, institute], build_policy("study", COLUMNS))
    north.materialize("released", columns=COLUMNS)
    institute.materialize("pooled/rows", RELEASED, columns=COLUMNS)
    institute.materialize("pooled/again", "pooled/rows", columns=COLUMNS)
    institute.materialize("pooled/days", RELEASED, columns=["days"])
    institute.materialize("pooled/last", "pooled/again", "pooled/days", columns=["total"])
    institute.materialize("pooled/sums", "pooled/days", columns=["total"])
    members = [north] if changed == "home" else [north, institute]
    policy = build_policy(changed, ["days"])

    draft = harness.write_policy_files(changed, policy)
    published = north.comity(
        "policy", "publish", draft / "policy.toml", "--out", draft / "next.toml", "--coalition", changed
    )
    assert {row["asset"]: (row["columns"], row["partner"]) for row in published["outdated"]} == {
        RELEASED: (["ward"], ""),
        f"{INSTITUTE}/pooled/rows": (["ward"], INSTITUTE),
        f"{INSTITUTE}/pooled/again": (["ward"], INSTITUTE),
        # Nothing says where this column came from, and its step read the removed one.
        f"{INSTITUTE}/pooled/last": (["total"], INSTITUTE),
    }
    harness.change_policy(changed, members, policy)

    def read(source):
        try:
            response = institute.step([OutputSpec("pooled/out", columns=COLUMNS)], source, wait_s=1.0)
        except NodeError as error:
            return error.code
        return next(
            (cause.code for cause in response.causes if cause.code == "copy_outdated"), response.outcome
        )

    expected = "copy_outdated" if changed == "home" else "input_without_lineage"
    assert {read(source) for source in (RELEASED, "pooled/rows", "pooled/again", "pooled/last")} == {expected}
    assert {read(source) for source in ("pooled/days", "pooled/sums")} == {"execute"}

    north.materialize("released", columns=COLUMNS)
    institute.materialize("pooled/rows", RELEASED, columns=["days"])
    assert read("pooled/rows") == "execute"


def test_partners_preview_gets_a_key_only_while_the_owner_allows_it(harness, monkeypatch):
    study = create_sealed_study(harness)
    study.release()
    study.institute.comity("preview", "start", "pr-1", "--class", "data-steward")
    monkeypatch.setenv("COMITY_PREVIEW", "pr-1")
    with pytest.raises(comity.ReadRefused) as refusal:
        study.read_as_institute()

    # The writer's node refuses even if the partner's node skips the check.
    def check_only_at_writer(permit, versions):
        if permit.core.identity.member == NORTH:
            require_preview_consent(permit, versions)

    with monkeypatch.context() as patch:
        patch.setattr(sealing_keys, "require_preview_consent", check_only_at_writer)
        with pytest.raises(comity.ReadRefused):
            study.read_as_institute()
    assert {role for _, role, _ in study.list_key_holders()} == {"write"}

    run_printed_command(study.north, str(refusal.value))
    wait_until_truthy(lambda: study.institute.comity("transition", "list"))
    with comity.step(
        inputs=[RELEASED], outputs=["pooled"], **study.build_step_options(study.institute)
    ) as step:
        assert step.read(RELEASED).equals(build_marked_table())


def test_step_that_cannot_seal_its_output_gets_no_table_or_key(harness):
    study = create_shared_study(harness, SEALED_POLICY)
    study.north.comity("node", "backup", harness.directory / "north.backup")
    study.release()
    step = study.institute.step("drafts/rows", RELEASED)
    (file,) = share_client.list_partner_files(study.institute.bridge, step.intent, RELEASED)
    request = FetchRangeRequest(step.intent, [file.version])
    for read in (
        lambda: share_client.fetch_file_range(study.institute.bridge, request),
        lambda: fetch_decryption_keys(study.institute, step),
    ):
        with pytest.raises(NodeError, match="comity node backup"):
            read()
    uses = study.north.comity("uses", "released")
    assert (uses["copies"], [key["role"] for key in uses["keys"]]) == ([], ["write"])

    study.institute.comity("node", "backup", harness.directory / "institute.backup")
    run_copy_step(RELEASED, "drafts/copy", **study.build_step_options(study.institute))


def test_waiting_lists_a_partners_step_that_needs_a_trust_transition(harness):
    north, institute = create_clinic_and_institute(harness)
    north.materialize("released")
    step = institute.step("pooled", RELEASED, context=None, wait_s=0.0)
    (row,) = wait_until_truthy(lambda: north.comity("waiting", "--coalition", "study"))
    (need,) = row["needs"]
    assert (row["intent"], need["code"]) == (step.intent, "transition")
    assert need["deed"] in " ".join(north.run_for_output("waiting", "--coalition", "study").split())
    run_printed_command(north, need["deed"])
    wait_until_truthy(lambda: not north.comity("waiting", "--coalition", "study"))


@pytest.mark.parametrize("parameters", ["", "(class=officer)", f"(member={NORTH})"])
def test_waiting_lists_a_partners_step_that_needs_a_review_before_there_is_a_reviewer(harness, parameters):
    annotations = f'@mode("defer") @reason("code_not_reviewed") @needs("code_review{parameters}")'
    rule = build_asset_rule("pooled", annotations, 'context.code_reviews.contains("officer")')
    north, institute = create_clinic_and_institute(harness, study_rules=rule)
    north.materialize("released")
    institute.step("pooled", RELEASED, wait_s=0.0)
    (row,) = wait_until_truthy(lambda: north.comity("waiting", "--coalition", "study"))
    assert [need["code"] for need in row["needs"]] == ["code_review"]
