"""Tests steps whose project has unpublished policy changes, and outputs that almost match a stricter entry."""

import os
import time
from dataclasses import replace
from pathlib import Path

import dagster as dg
import pytest

import comity
import command_line
from comity.dagster_bridge import govern
from comity.node.client.step_schemas import OutputSpec, ProjectPolicyFiles
from comity.steps.node_access.node_location import read_project_policies
from script_clinic import run_copy_step, run_source_step
from study_coalitions import (
    BASE,
    INSTITUTE,
    NORTH,
    REFUSED,
    build_asset_rule,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.xdist_group("edited_rules")
FILE = Path("comity/policy.toml")
OUTGOING = ("partner_export", "orders_2025", "region_a", "exports/**")
INTERNAL = ("patients", "partner_exports")
ENTRIES = {f"*/{name}": "outgoing" for name in OUTGOING} | {f"*/{name}": "internal" for name in INTERNAL}
POLICY = build_policy_toml(ENTRIES, more='[column_classes.outgoing]\npersonal = ["email"]\n').partition("\n")[
    2
]
SHARED = build_policy_toml({"*/pooled": "internal"})
DROP = 'drop = ["name"]'


def edit(asset="partner_export", line=DROP):
    FILE.write_text(POLICY.replace(f'"*/{asset}"\n', f'"*/{asset}"\n{line}\n'))


def request_step(member, *assets, **changes):
    return member.step(*assets, policies=read_project_policies(Path()), **changes)


@pytest.fixture(scope="module")
def members():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        file = harness.directory / "policy.toml"
        # A value that an earlier release stored is ignored.
        settings = institute.home / "node.toml"
        settings.write_text(f"require_published_rules = false\n{settings.read_text()}")
        file.write_text(POLICY)
        for member in (north, institute):
            harness.create_coalition("home", [member], build_policy_toml(ENTRIES))
            member.comity("policy", "publish", "--policy", file, "--yes")
        harness.create_coalition("study", [north, institute], SHARED)
        yield north, institute


@pytest.fixture
def north(members, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_HOME", str(members[0].home))
    Path("job.py").touch()
    FILE.parent.mkdir()
    FILE.write_text(POLICY)
    return members[0]


@pytest.mark.slow
def test_unpublished_edit_blocks_only_steps_it_would_restrict(north, caplog):
    run_source_step("patients", code_root=".")
    assert not caplog.text
    edit(line='drop = ["days"]')
    run_source_step("patients", code_root=".")
    assert "comity/policy.toml has unpublished changes" in caplog.text
    with pytest.raises(comity.StepRefused, match=r"would: drop days\. Run `comity policy publish`\.$"):
        run_copy_step("patients", "partner_export", code_root=".")
    assert "drop days" in north.run_for_output("why", "partner_export", "--coalition", "home")
    refused_at = int(time.time())
    wait_until_truthy(lambda: int(time.time()) > refused_at)
    north.comity("policy", "publish")
    assert "unpublished changes" not in north.run_for_output("why", "partner_export")
    assert run_copy_step("patients", "partner_export", code_root=".").versions[0].columns == ("name",)
    FILE.write_text(POLICY)
    north.comity("policy", "publish", "--accept-loss")
    edit(line='drop = ["days"]')
    os.utime(FILE, (0, time.time() + 5))
    with pytest.raises(comity.StepRefused, match="drop days"):
        run_copy_step("patients", "partner_export", code_root=".")
    os.utime(FILE, (0, 0))
    assert run_copy_step("patients", "partner_export", code_root=".").versions[0].columns == ("name", "days")
    assert "is out of date" in caplog.text


def test_unpublished_input_class_blocks_step_that_would_drop_column(north):
    north.materialize("patients")
    edit("patients", 'column_classes = { personal = ["name"] }')
    assert (
        "more input columns that have class personal"
        in request_step(north, "partner_export", "patients").causes[0].message
    )
    assert request_step(north, "partner_exports", "patients").permit


@pytest.mark.parametrize("line", ['mask = { name = "x" }', 'without_listed = { name = "opt_outs" }'])
@pytest.mark.parametrize("edited", ["patients", "partner_export"])
def test_unpublished_upstream_protection_blocks_steps_that_may_send(north, edited, line):
    north.materialize("patients")
    north.materialize("partner_exports", "patients")
    north.materialize("partner_export", "partner_exports", columns=["name"])
    edit(edited, line)

    upload = north.build_step_request("upload", "partner_export", policies=read_project_policies(Path()))
    without_outputs = replace(upload, outputs=[])
    for response in (
        request_step(north, "partner_export", "partner_exports"),
        north.bridge.submit_step(upload),
        north.bridge.submit_step(without_outputs),
    ):
        assert [cause.code for cause in response.causes] == ["rules_not_published"]
    assert request_step(north, "partner_exports", "patients").permit
    assert request_step(north, "report", "partner_exports").outcome != "refuse"
    for check in ({"checks": ["partner_export:rows"]}, {"orchestrator": "dbt"}):
        assert north.bridge.submit_step(replace(without_outputs, **check)).outcome != "refuse"


@pytest.mark.parametrize(("line", "outcome"), [("", "ungoverned"), (DROP, "refuse")])
def test_asset_covered_only_by_edit_is_refused_only_if_restricted(north, line, outcome):
    FILE.write_text(f'{POLICY}[[assets]]\npattern = "*/new"\ndata_class = "internal"\n{line}')
    assert request_step(north, "new").outcome == outcome


@pytest.mark.parametrize(
    "text",
    [b"[[", b"\xff", b"recognises = 1", b'rules = "\\u0000"', b'rules = "policy.toml"\n' + POLICY.encode()],
)
def test_invalid_policy_file_blocks_steps_on_every_node(north, members, text):
    FILE.write_bytes(text)
    for member in (north, members[1]):
        assert [cause.code for cause in request_step(member, "patients").causes] == ["rules_not_published"]


def test_node_does_not_read_policy_file_from_disk(north):
    response = north.step("patients", policies=[ProjectPolicyFiles(str(FILE.absolute()), {})])
    assert "the file is missing" in response.causes[0].message


def test_unpublished_edit_to_shared_policy_only_warns(north):
    folder = Path("comity/study")
    folder.mkdir()
    (folder / "policy.toml").write_text(SHARED)
    (folder / "policy.cedar").write_text(BASE)
    assert not request_step(north, "pooled").warnings
    (folder / "policy.cedar").write_text(BASE + build_asset_rule("pooled", REFUSED))
    response = request_step(north, "pooled")
    assert response.permit
    assert "publish --coalition study`" in response.warnings[0]


def test_unpublished_edit_only_warns_in_audit_mode_and_previews(north):
    edit("region_a")
    automation = (
        "--kind",
        "automation",
        "--node-key",
        "--subject",
        "automation/pr",
        "--class",
        "data-steward",
    )
    north.comity("credential", "issue", *automation, "--environment", "preview/pr-1", "--coalition", "home")
    preview = request_step(north, "region_a", credential="preview/pr-1")
    north.comity("audit-mode", "start", "*/region_a")
    audited_response = request_step(north, "region_a")
    assert preview.permit
    assert audited_response.in_audit_mode
    (prediction,) = set(audited_response.warnings) - set(preview.warnings)
    assert "has unpublished changes" in preview.warnings[0]
    assert "drop name" in prediction
    edit("patients")
    assert "drop name" in request_step(north, "region_a", "patients").warnings[1]


def test_unpublished_edit_prevents_exec_command_from_starting(north):
    edit()
    Path("i.toml").write_text(
        'step = "s"\n[outputs.o]\nasset = "partner_export"\nfile = "partner_export.csv"\nformat = "csv"'
    )
    result = command_line.run_comity(
        "exec", "--home", north.home, "--intent", "i.toml", "--", "touch", "ran", status=1
    )
    assert "drop name" in result.errors
    assert not Path("ran").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("north")
def test_dagster_run_warns_once_about_unpublished_edit():
    edit()
    assets = [dg.asset(name=name)(lambda: 1) for name in ("one", "two", "partner_export")]
    job = govern(dg.Definitions(assets), code_root=".").resolve_implicit_global_asset_job_def()
    with dg.DagsterInstance.ephemeral() as instance:
        run = job.execute_in_process(instance=instance, raise_on_error=False)
        lines = [entry.user_message for entry in instance.all_logs(run.run_id)]
    assert sum(line.startswith("Comity: The policy in") for line in lines) == 1
    (failure,) = run.get_step_failure_events()
    assert "would: drop name" in failure.step_failure_data.error.message


@pytest.mark.parametrize("name", ["partner_exprot", "Partner-Export", "exprots/all", "ordres_2025"])
def test_mistyped_export_name_is_refused(north, name):
    response = north.step(name)
    assert (response.outcome, [cause.code for cause in response.causes]) == ("refuse", ["export_unplaced"])


@pytest.mark.parametrize("names", [["experts/all"], ["partner_expor", "partner_export"]])
def test_name_that_may_only_resemble_an_export_warns(north, names):
    response = north.step([OutputSpec(name) for name in names])
    assert response.outcome != "refuse"
    assert any(text.startswith(f"{names[0]} almost matches the stricter") for text in response.warnings)


@pytest.mark.parametrize("name", ["orders_2024", "region_b", "partner_exports", "partner_report", "patiens"])
def test_legitimately_similar_asset_names_do_not_warn(north, name):
    assert not north.step(name).warnings
