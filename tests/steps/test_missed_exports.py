"""Tests exports that a closed policy could miss.

The cases are unclassified assets, shadowed patterns, and dbt models that write files.
"""

from __future__ import annotations

import re
import runpy

import dagster as dg
import pandas as pd
import pytest
import typer
from dagster._core.definitions.job_base import InMemoryJob
from dagster._core.execution.api import execute_run

import comity
import dbt_locations
from comity.dagster_bridge import govern
from comity.dagster_bridge.projects.table_discovery import discover_tables, trace_columns
from comity.node.cli.terminal.options import CommonOptions, SigningOptions
from comity.node.coalition.entry_settings import PERSONAL_RULE
from exec_runs import ExecWorkspace
from launch_gate_project import open_launch_queue
from study_coalitions import INSTITUTE, NORTH, build_policy_toml, run_study_harness
from warehouse_clinic import open_step

PEOPLE = pd.DataFrame({"email": [f"zorb{row}@mail.example" for row in range(60)], "ward": ["a", "b"] * 30})
ENTRIES = {
    "*/settled": "internal",
    "*/out/learners": "internal",
    "*/out/**": "outgoing",
    "*/listed": 'outgoing\nkeep = ["ward"]',
    "*/leaky": 'outgoing\nkeep = ["ward"]',
    "*/**": "internal",
}


def format_policy(entries):
    return 'closed = ["outgoing"]\n' + build_policy_toml(
        entries, more='[column_classes]\npersonal = ["*email"]\n'
    )


POLICY = format_policy(ENTRIES)


class Project:
    """A node under a closed policy, and a project folder that contains the policy."""

    def __init__(self, harness, folder):
        self.node = harness.member(NORTH)
        self.folder = folder
        harness.create_coalition("home", [self.node], POLICY, PERSONAL_RULE)
        (folder / "comity").mkdir()
        for file in harness.write_policy_files("home", POLICY, PERSONAL_RULE).glob("policy.*"):
            (folder / "comity" / file.name).write_text(file.read_text())
        (folder / "definitions.py").touch()
        self.review = ("policy", "review", "--policy", folder / "comity/policy.toml")

    def write(self, name, table=PEOPLE, inputs=()):
        with open_step(
            self.node, inputs=list(inputs), outputs=[name], store=self.node.home / "data"
        ) as block:
            block.write(name, table)

    def materialize(self, assets, resources=None, **options):
        """Run the assets, and return the run's log."""
        definitions = dg.Definitions(assets=assets, resources=resources)
        govern(definitions, home=self.node.home, code_root=self.folder, purpose="study")
        with dg.DagsterInstance.ephemeral() as instance:
            result = dg.materialize(assets, resources=resources, instance=instance, **options)
            return "\n".join(entry.user_message for entry in instance.all_logs(result.run_id))

    def publish(self, entries):
        """Publish the policy with these entries in place of its exact ones."""
        entries = {**entries, "*/out/**": "outgoing", "*/**": "internal"}
        self.review[-1].write_text(format_policy(entries))
        return self.node.run_for_output("policy", "publish", "--accept-loss", "--policy", self.review[-1])

    def list_unclassified(self):
        return [asset.partition("/")[2] for asset in self.node.reader().list_exports().unclassified]


@pytest.fixture
def project(tmp_path):
    with run_study_harness() as harness:
        yield Project(harness, tmp_path)


def find_unclassified(log):
    assert "zorb" not in log
    return sorted(re.findall(r"(\S+) is unclassified", log))


def test_unclassified_asset_warns_and_fails_check_until_exact_entry_exists(project, caplog, monkeypatch):
    project.write("people")
    project.write("settled", inputs=["people"])
    caplog.clear()
    for name in ("people", "settled", "renamed", "renamed"):
        project.write(name)
    project.write("totals", PEOPLE[["ward"]], ["people"])
    assert find_unclassified(caplog.text) == ["renamed"] * 2
    project.node.run_for_output(*project.review, "--yes")
    assert find_unclassified(project.node.run_for_output(*project.review, "--check", status=1)) == ["renamed"]
    for options in (CommonOptions, SigningOptions):
        monkeypatch.setattr(options, "is_interactive", True)
    monkeypatch.setattr(typer, "prompt", lambda *_, **__: "internal")
    project.node.run_for_output(*project.review)
    caplog.clear()
    project.write("renamed")
    assert not find_unclassified(caplog.text + project.node.run_for_output(*project.review, "--check"))


class WriteOnly(dg.IOManager):
    def handle_output(self, context, obj):
        pass

    def load_input(self, context):
        raise NotImplementedError


def define_people():
    return dg.asset(name="people")(lambda: PEOPLE)


@pytest.mark.slow
def test_each_kind_of_unclassified_dagster_asset_is_reported_once(project):
    @dg.multi_asset(outs={"twin": dg.AssetOut(), "wards": dg.AssetOut()})
    def twins(people):
        return people, people[["ward"]]

    @dg.op
    def copy(table):
        return table

    @dg.graph_asset
    def graph(people):
        return copy(people)

    @dg.asset
    def sender(people) -> None:
        pass

    assets = [
        *(define_people(), twins, graph, sender),
        dg.asset(name="alias")(lambda people: people.rename(columns={"email": "contact"})),
        dg.asset(name="records")(lambda people: people.to_dict("records")),
        dg.asset(name="count", group_name="external")(lambda people: people.size),
        dg.asset(name="parted", partitions_def=dg.StaticPartitionsDefinition(["a"]))(lambda people: people),
        dg.asset(name="dropped", io_manager_key="drop")(lambda: PEOPLE),
        dg.asset(name="harmless", io_manager_key="drop")(lambda people: people[["ward"]]),
    ]
    log = project.materialize(assets, {"drop": WriteOnly()}, partition_key="a")
    expected = ["alias", "dropped", "graph", "parted", "records", "sender", "twin"]
    assert find_unclassified(log) == project.list_unclassified() == expected
    assert "count looks like an export (it has the word 'external' in its group)" in log


@pytest.mark.slow
def test_downstream_reader_clears_warning_if_not_run_or_in_other_location(project):
    def define_assets():
        return [define_people(), dg.asset(name="settled")(lambda people: people)]

    assert (
        find_unclassified(project.materialize(define_assets(), selection="people"))
        == project.list_unclassified()
        == []
    )
    project.materialize(define_assets())
    assert (
        find_unclassified(project.materialize([define_people()])) == project.list_unclassified() == ["people"]
    )
    project.materialize([dg.asset(name="settled", deps=["people"])(lambda: PEOPLE)])
    assert find_unclassified(project.materialize([define_people()])) == project.list_unclassified() == []


@pytest.mark.slow
def test_audit_mode_reports_unclassified_assets(project):
    project.node.comity("audit-mode", "start", "*/**")
    log = project.materialize([define_people(), dg.asset(name="renamed")(lambda people: people)])
    assert find_unclassified(log) == project.list_unclassified() == ["renamed"]


def test_publish_lint_and_review_list_shadowed_assets(project):
    file = project.review[-1]
    for command in (("policy", "publish", "--policy", file), ("policy", "lint", file), project.review):
        assert "not protected as exports: out/learners" in project.node.run_for_output(*command)


def test_declared_exception_is_not_reported_or_listed_as_export(project):
    lint_arguments = ("policy", "lint", project.review[-1], "--strict")
    assert '"internal/exception"' in project.node.run_for_output(*lint_arguments, status=1)
    assert "shadow" not in project.publish({"*/out/learners": "internal/exception"})
    project.write("out/learners")
    assert "shadow" not in project.node.run_for_output(*lint_arguments) + project.node.run_for_output(
        *project.review, "--check"
    )
    assert not project.node.reader().list_exports().exports


@pytest.mark.parametrize("old", ["partner_export", "out/wards"])
def test_check_skips_renamed_export_until_old_name_runs_again(project, old):
    for name in (old, "renamed"):
        project.publish({f"*/{name}": 'outgoing\nkeep = ["ward"]\nwithhold = ["email"]'})
        project.write(name)
    assert f"retired: {old}." in project.node.run_for_output(*project.review, "--check")
    with pytest.raises(comity.StepError):
        project.write(old)
    assert f"Undecided: {old}." in project.node.run_for_output(*project.review, "--check", status=1)


def test_retiring_a_deleted_asset_passes_the_check_and_blocks_its_return(project):
    project.write("gone")
    assert '"internal/retired" and keep = []' in project.node.run_for_output(
        *project.review, "--check", status=1
    )
    project.publish({"*/gone": "internal/retired\nkeep = []"})
    project.node.run_for_output(*project.review, "--check")
    with pytest.raises(comity.WriteRefused):
        project.write("gone")


def test_review_writes_no_empty_allowlist_for_unprofiled_columns(project):
    project.write("out/learners", PEOPLE[["ward"]])
    project.publish({})
    assert "Undecided: out/learners" in project.node.run_for_output(*project.review, "--yes")
    assert "keep" not in project.review[-1].read_text()


def test_pivot_table_messages_hide_email_names_and_warn_about_wildcard(project, caplog):
    project.write("listed", PEOPLE[["ward"]].assign(**dict.fromkeys(PEOPLE.email[:6], 1)))
    assert "allowlist: 6 columns named like an email address" in caplog.text
    assert "zorb" not in caplog.text
    assert "no longer block any table that it returns until" in project.publish(
        {"*/out/pivot": 'outgoing\nkeep = ["*"]'}
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_audit_mode", [False, True])
def test_multi_asset_lists_exports_that_need_another_run(project, is_audit_mode):
    @dg.multi_asset(outs={name: dg.AssetOut(key=["out", name]) for name in "ab"})
    def both():
        return PEOPLE, PEOPLE

    if is_audit_mode:
        project.node.comity("audit-mode", "start", "*/**")
    log = project.materialize([both], raise_on_error=False)
    assert ("before Comity could inspect the columns of out/b." in log) != is_audit_mode
    assert len(project.node.reader().list_exports().exports) == (2 if is_audit_mode else 1)


def test_error_for_fully_withheld_export_does_not_suggest_review(project):
    with pytest.raises(comity.WriteRefused, match="policy review"):
        project.write("out/mail", PEOPLE[["email"]])
    assert "out/mail will fail" in project.node.run_for_output(*project.review, "--yes")
    with pytest.raises(comity.WriteRefused, match="withholds all of its columns") as caught:
        project.write("out/mail", PEOPLE[["email"]])
    assert "review" not in str(caught.value)
    assert "not active yet" not in project.node.run_for_output(*project.review, "--check")


@pytest.mark.slow
def test_dbt_models_that_write_files_are_reported(project, monkeypatch):
    dbt_locations.use_forked_dbt(monkeypatch)
    out = project.folder
    configs = {
        "settled": f"post_hook=\"copy {{{{ this }}}} to '{out}/a.csv'\"",
        "printer": f"materialized='external', location='{out}/b.csv'",
        "by_macro": "post_hook='{{ dump(this) }}'",
        "listed": f"post_hook=\"copy {{{{ this }}}} to '{out}/listed.csv'\"",
        "leaky": f"post_hook=\"COPY (from given) TO '{out}/d.csv'\"",
        "renamed": "materialized='view'",
    }
    files = {
        f"models/{name}.sql": f"{{{{ config({config}) }}}} select * from {{{{ ref('given') }}}}"
        for name, config in configs.items()
    }
    files["models/given.sql"] = "select 'ada@mail.example' as email, 'a' as ward"
    files["macros/dump.sql"] = f"{{% macro dump(t) %}} copy {{{{ t }}}} to '{out}/c.csv' {{% endmacro %}}"
    definitions = dbt_locations.build_dbt_definitions(dbt_locations.write_project(out / "dbt", files))
    traced = trace_columns(definitions, discover_tables(definitions))
    assert {tuple(table.selected) for table in traced} == {("email", "ward")}
    with pytest.raises(dg.Failure) as caught:
        project.materialize(list(definitions.assets), definitions.resources)
    assert set(re.findall(r'pattern = "\*/(\w+)"', str(caught.value))) == {"by_macro", "printer"}
    assert set(re.findall(r"The code for (\w+) appears to write", str(caught.value))) == {"leaky"}
    assert sorted(file.name for file in out.glob("*.csv")) == ["a.csv", "listed.csv"]

    entries = {"*/by_macro": "internal", "*/printer": "internal", **ENTRIES}
    project.publish(entries | {"*/leaky": 'outgoing\nkeep = ["ward"]\nown_writes = ["COPY"]'})
    definitions = dbt_locations.build_dbt_definitions(dbt_locations.write_project(out / "dbt", files))
    log = project.materialize(list(definitions.assets), definitions.resources)
    assert sorted(re.findall(r"(\w+) is not declared as an export, but it appears to write", log)) == [
        "by_macro",
        "printer",
        "settled",
    ]
    assert find_unclassified(log) == ["renamed"]
    assert (out / "listed.csv").read_text() == "ward\na\n"


@pytest.mark.slow
def test_exact_entry_in_another_coalition_classifies_asset(tmp_path, caplog):
    with run_study_harness() as harness:
        project = Project(harness, tmp_path)
        shared = build_policy_toml({"*/decided": "internal", "*/joint/**": "internal"})
        harness.create_coalition("study", [project.node, harness.member(INSTITUTE)], shared, PERSONAL_RULE)
        for name in ("decided", "joint/people"):
            project.write(name)
        assert find_unclassified(caplog.text) == ["joint/people"]
        assert find_unclassified(project.node.run_for_output(*project.review, "--check", status=1)) == [
            "joint/people"
        ]


@pytest.mark.slow
def test_exec_warns_about_an_unclassified_output(project):
    workspace = ExecWorkspace(project.folder / "job", project.node.home)
    output = '[outputs.made]\nasset = "renamed"\nfile = "own/made.csv"\nformat = "csv"\n'
    workspace.intent.write_text(f'step = "copy"\ncode = ["work.py"]\npurpose = "study"\n{output}')
    workspace.work.write_text("import os\nopen(os.environ['COMITY_OUTPUT_MADE'], 'w').write('email\\na\\n')")
    assert find_unclassified(workspace.run().errors) == ["renamed"]


LAUNCHED = """
import dagster as dg
import pandas as pd
from comity.dagster_bridge import govern

@dg.asset
def people():
    return pd.DataFrame({"email": ["zorb@mail.example"]})

@dg.asset
def renamed(people):
    return people

defs = dg.Definitions(assets=[people, renamed], executor=dg.in_process_executor)
GOVERN
"""


@pytest.mark.slow
def test_run_through_launch_gate_warns_about_unclassified_asset(project):
    line = f'govern(defs, home="{project.node.home}", purpose="study", code_root="{project.folder}")'
    with open_launch_queue(project.folder, project.node, line, LAUNCHED) as runs:
        run = runs.submit("people", "renamed")
        runs.run_daemon_iterations()
        assert list(runs.launched_run_ids) == [run]
        assert runs.list_bridge_messages(run)
        definitions = runpy.run_path(str(project.folder / "launched_definitions.py"))["defs"]
        job = InMemoryJob(definitions.resolve_implicit_global_asset_job_def())
        assert execute_run(job, runs.get_run(run), runs.instance).success
        log = "\n".join(entry.user_message for entry in runs.instance.all_logs(run))
    assert find_unclassified(log) == project.list_unclassified() == ["renamed"]
