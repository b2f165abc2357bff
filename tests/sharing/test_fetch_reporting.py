"""Tests how shares appear in `comity uses`, `comity why`, `comity release`, and audit reports.

A fetch is reported as a fetch, and a shared asset never has a pending copy.
"""

from __future__ import annotations

import pandas as pd
import pytest
import trio

import comity
from agents import CredentialHolder
from audit_scenario import read_decision_rows
from comity.attestation.state_machines.releases import (
    LISTED_APPROVALS_MAX,
    is_delivered_by_node,
    sign_version_release_approval,
)
from comity.node.api.context import run_generator_incrementally
from comity.node.core.service import CoalitionService
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.context import now
from comity.node.web_ui.overview import OverviewBuilder
from comity.node.web_ui.views import build_decided_view
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity as command
from in_process_nodes import create_signing_context
from script_clinic import run_source_step
from sealed_study import EACH_VERSION, MARKER, SEALED_POLICY, UNSEALED_POLICY, build_marked_table
from shared_study import create_shared_study
from shifted_clock import ShiftedClock
from study_coalitions import (
    INSTITUTE,
    NORTH,
    SMALL_GROUPS,
    SOUTH,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file
RELEASE = '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\napprovals = ["officer"]\n'


def copy_records(study):
    bodies = map(decode_body, study.north.list_records("study", "observation"))
    return [body.parameters for body in bodies if is_delivered_by_node(body)]


def build_report(study, name, *arguments):
    """The rows about copies, and the page, of a report that verifies."""
    folder = study.harness.directory / name
    study.north.run_for_output("audit", "--out", folder, *arguments)
    command("verify", folder)
    rows = [row for row in read_decision_rows(folder) if not (row["asked_at"] or row["change"])]
    return rows, (folder / "report.html").read_text()


@pytest.fixture
def call_clinic(study_harness, monkeypatch):
    """Return a function that awaits `function(service)` in the clinic's node, for the coalition that it loaded last."""
    initialize = CoalitionService.__init__
    services = {}

    def initialize_and_save(service, core, runner):
        initialize(service, core, runner)
        services[core.identity.member] = service

    monkeypatch.setattr(CoalitionService, "__init__", initialize_and_save)
    return lambda function: trio.from_thread.run(function, services[NORTH], trio_token=study_harness._token)


async def compute_overview(service):
    return await run_generator_incrementally(service, OverviewBuilder().compute_overview(service.core))


@pytest.fixture
def list_recipients(call_clinic):
    """Return a function that lists the recipients of copies in the clinic's overview."""
    return lambda: [row["to"] for row in call_clinic(compute_overview)["left"] if row["how"] == "copy"]


def test_overview_gives_only_the_real_cause_of_a_withheld_copy(study_harness, call_clinic):
    study = create_shared_study(study_harness)
    partition = comity.Asset("released", partition="a")
    study.release(1, partition)
    study.north.comity("share", "released", "--stop", "--partition", "a")
    study.release(2, partition)
    (stop,) = call_clinic(compute_overview)["stopped"]
    assert (stop["stage"], [cause["code"] for cause in stop["causes"]]) == ("copy", ["asset_not_shared"])


def test_decision_list_marks_a_permit_that_was_narrowed(study_harness, call_clinic):
    north, _ = create_clinic_and_institute(study_harness, build_asset_rule("released", SMALL_GROUPS))
    north.materialize("secret_patients")
    north.step("released", "secret_patients")
    rows = call_clinic(lambda service: service.call(build_decided_view, service.core))["rows"]
    assert sorted(row["is_replaced"] for row in rows) == [False, True]


def assert_no_copy_is_due(*texts):
    for phrase in ("sensor", "copy_approved", "next run", "no longer blocked", "Remove the copy"):
        assert phrase not in " ".join(" ".join(texts).split())


@pytest.mark.quick
def test_uses_shows_fetched_tables_with_latest_fetch_time(study_harness, monkeypatch):
    study = create_shared_study(study_harness)
    clock = ShiftedClock(monkeypatch)
    study.release(1)
    study.read()
    study.release(2)
    study.read()
    first = study.north.comity("uses", "released")["copies"][0]["at"]
    clock.second = 100
    study.read()

    uses = study.north.comity("uses", "released")
    copies = [(copy["to"], copy["generation"], copy["fetched"]) for copy in uses["copies"]]
    assert (copies, uses["keys"]) == ([(INSTITUTE, 2, True), (INSTITUTE, 1, True)], [])
    assert uses["copies"][0]["at"] >= first + 100
    assert len(copy_records(study)) == 2
    text = study.north.run_for_output("uses", "released")
    assert f"{INSTITUTE} was sent the tables of 2 versions" in text
    assert "keys" not in text
    assert "received copies" not in text


def test_approved_result_counts_as_copy_only_once_fetched(study_harness, list_recipients):
    study = create_shared_study(study_harness, UNSEALED_POLICY + EACH_VERSION)
    officer = study.create_release_officer()
    north = study.north
    study.release(1)
    approved = officer("approve", "released", "--yes")
    assert "can fetch this version" in approved
    wait_until_truthy(lambda: copy_records(study))
    assert_no_copy_is_due(
        approved, north.run_for_output("why", "released"), north.run_for_output("release", "list")
    )
    assert north.comity("uses", "released")["copies"] == list_recipients() == []
    assert "cannot be recalled" not in north.run_for_output("release", "show", "released")
    rows, page = build_report(study, "before", "--template", "gdpr-30")
    assert sorted(row["outcome"] for row in rows) == ["may_fetch", "result_approved", "result_waits"]
    assert "Rows for copies sent to other members: 0." in page
    assert f"<td>{INSTITUTE}</td><td>{NORTH}/released</td>" not in page

    for _ in range(2):
        study.read()
    assert sorted("permit" in record for record in copy_records(study)) == [False, True]
    (copy,) = north.comity("uses", "released")["copies"]
    assert (copy["fetched"], len(copy["approved_by"]), list_recipients()) == (True, 1, [INSTITUTE])
    assert "cannot be recalled" in north.run_for_output("release", "show", "released")
    rows, page = build_report(study, "after", "--template", "gdpr-30")
    (row,) = (row for row in rows if row["outcome"] == "copied")
    assert (row["recipient"], row["classes_left"], len(row["approved_by"])) == (INSTITUTE, ["health"], 1)
    assert f"The node at {NORTH} sent the table {NORTH}/released to a step run by {INSTITUTE}." in row["text"]
    assert f"<td>{INSTITUTE}</td><td>{NORTH}/released</td>" in page


def test_released_result_can_be_refetched_after_approval_expires(study_harness, monkeypatch):
    """The ids of records are random, so several partitions try both orders of the release and the fetch."""
    study = create_shared_study(study_harness, UNSEALED_POLICY + EACH_VERSION)
    clock = ShiftedClock(monkeypatch)
    keys = list("abcdefgh")
    outputs = [comity.Asset("released", partition=key) for key in keys]
    with comity.step(outputs=outputs, **study.build_step_options(study.north)) as step:
        for key in keys:
            step.write("released", build_marked_table(), partition=key)
    study.create_release_officer()("approve", "released", "--yes", "--days", "1")
    wait_until_truthy(lambda: len(study.institute.bridge.list_partner_assets()) == len(keys))
    clock.second = 2 * 86_400
    for _ in range(2):
        with study.open_reading_step(
            *(comity.Asset(f"{NORTH}/released", partition=key) for key in keys)
        ) as step:
            step.write("pooled", step.read(f"{NORTH}/released"))


def test_result_with_maximum_number_of_approvals_can_be_fetched(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY + EACH_VERSION)
    study.release(1)
    (row,) = study.north.comity("release", "list")
    # All approvals arrive while the node has no file to release.
    folder = (study.north.home / "shared").rename(study_harness.directory / "away")
    sign_approvals(study, row, LISTED_APPROVALS_MAX)
    folder.rename(study.north.home / "shared")
    study_harness.restart(study.north)
    study_harness.wait_until_connected(study.institute, "study")
    wait_until_truthy(study.institute.bridge.list_partner_assets)
    assert study.read().equals(build_marked_table(1))
    assert [len(record) for record in copy_records(study)] == [16, 16]


def sign_approvals(study, row, count):
    holder = CredentialHolder.create(study.north, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    signing_context = create_signing_context(NodeDirectory(study.north.home).list_coalitions()[0])
    author = signing_context.load_holder_identity(
        holder.key, signing_context.load_credential(holder.credential)
    )
    version = bytes.fromhex(row["version"])
    digest = bytes.fromhex(row["digest"])
    for number in range(count):
        signing_context.deliver(
            sign_version_release_approval(author, version, digest, INSTITUTE, now() + 3_600 + number, now()),
            None,
        )


def test_withdrawal_lists_recipient_but_no_copy_to_delete(study_harness):
    obligation = '@obliges("without_listed(column=name, list=drafts/no, within_days=0)")'
    study = create_shared_study(
        study_harness, rules=build_asset_rule("released", f'@mode("restrict") @reason("no") {obligation}')
    )
    people = comity.Asset("drafts/no", subject="name")
    run_source_step(people, pd.DataFrame({"name": ["Bo"]}), **study.build_step_options(study.north))
    study.release()
    study.read()
    run_source_step(people, pd.DataFrame({"name": ["Bo", MARKER]}), **study.build_step_options(study.north))
    wait_until_truthy(lambda: study.list_shared_generations() == [])

    old = wait_until_truthy(lambda: study.north.comity("uses", "released", "--downstream")["out_of_date"])[0]
    assert (old["asset"], old["had"], old["copied"]) == (f"{NORTH}/released", [INSTITUTE, NORTH], 0)
    _, page = build_report(study, "report", "--outcome", "copied")
    assert f"<td>{NORTH}/released</td><td>1</td><td>{INSTITUTE}, {NORTH}</td><td>no known copies</td>" in page


def test_shared_asset_never_prompts_to_create_or_remove_copy(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY + RELEASE, "", study_harness.member(SOUTH))
    north = study.north
    study.release()
    approved = study.create_release_officer()("approve", "released", "--to", INSTITUTE)
    assert "can fetch the asset" in approved
    assert_no_copy_is_due(approved, north.run_for_output("why", "released"), north.run_for_output("waiting"))

    study.read()
    site = study_harness.write_policy_files(
        "stricter", UNSEALED_POLICY + RELEASE.replace('"*"', f'"{SOUTH}"')
    )
    text = north.run_for_output("policy", "publish", site / "policy.toml", "--out", site / "epoch.toml")
    assert_no_copy_is_due(text)


def test_stopped_share_leaves_no_pending_copy(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY + RELEASE)
    study.release()
    study.north.comity("share", "released", "--stop")
    study.create_release_officer()("approve", "released", "--to", INSTITUTE)
    assert_no_copy_is_due(study.north.run_for_output("why", "released"))


@pytest.mark.parametrize("text", [UNSEALED_POLICY, SEALED_POLICY], ids=["clear", "sealed"])
def test_officer_previews_older_results_and_diffs_from_node_files(study_harness, text):
    """The node's settings name no store."""
    study = create_shared_study(study_harness, text + EACH_VERSION, agents_data=(), agents_results="")
    back_up_node(study.north)
    officer = study.create_release_officer()
    study.release(101)
    officer("approve", "released", "--yes")
    wait_until_truthy(lambda: copy_records(study))
    older_version = study.release(202)
    _ = study.release(303)

    rows, changes = officer("show", older_version).split("Changes since the last released version")
    assert "202" in rows.partition("First rows")[2]
    assert "202" in changes
    (path,) = (study.north.home / "shared").rglob("2-*")
    path.write_bytes(next((study.north.home / "shared").rglob("3-*")).read_bytes())
    with pytest.raises(AssertionError, match="no readable file"):
        officer("show", older_version)


def test_pseudonymized_copy_is_reported_as_personal_data(study_harness):
    study = create_shared_study(
        study_harness, build_policy_toml({"*/released": 'health\npseudonymize = ["name"]', "*/**": "open"})
    )
    study.release(1)
    study.read()
    (row,), _ = build_report(study, "personal", "--class", "personal")
    assert row["classes"] == row["classes_left"] == ["health", "personal"]
