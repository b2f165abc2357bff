"""Tests that adopting an asset doesn't strip the classes that its columns have upstream."""

import runpy
import sys

import dagster as dg
import pytest

from comity.dagster_bridge.ungoverned_tests import ungoverned_tests
from dagster_runs import get_step_failure
from study_coalitions import INSTITUTE, NORTH, build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow

PROJECT = """
import dagster as dg
import pandas as pd
from comity.dagster_bridge import govern

lineage = dg.TableColumnLineage({{"contact": [dg.TableColumnDep(dg.AssetKey("people"), "work_email")]}})

@dg.asset
def people():
    return pd.DataFrame({{"id": [1, 2], "Diagnosis": ["zq-a", "zq-b"], "work_email": ["zq-c", "zq-d"]}})

@dg.asset(metadata={{"dagster/column_lineage": lineage}})
def renamed(people):
    return people.rename(columns={{"work_email": "contact"}})

@dg.asset
def cleaned(renamed):
    return renamed

@dg.asset
def export(cleaned):
    return cleaned

resources = {{"io_manager": dg.FilesystemIOManager(base_dir={folder!r})}}
defs = govern(dg.Definitions([people, renamed, cleaned, export], resources=resources), home={home!r}, purpose="study")
"""
RULE = """
@id("no-personal") @mode("restrict") @reason("personal")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""


class Project:
    def __init__(self, harness, folder):
        self.harness = harness
        self.node = harness.member(NORTH)
        self.file = folder / "adopted_classes.py"
        self.file.write_text(PROJECT.format(folder=str(folder / "data"), home=str(self.node.home)))

    def create_coalition(self, export_entry="", **entries):
        assets = {
            "*/people": 'internal\ncolumn_classes = { personal = ["diagnosis", "*email"] }',
            **{f"*/{name}": f"internal\n{entry}" for name, entry in entries.items()},
            "*/export": "outgoing" + export_entry,
            "*/**": "internal",
        }
        self.harness.create_coalition("home", [self.node], build_policy_toml(assets), RULE)

    def run(self, *names):
        self.defs = runpy.run_path(str(self.file))["defs"]
        job = self.defs.resolve_implicit_global_asset_job_def()
        return job.execute_in_process(
            asset_selection=list(map(dg.AssetKey, names)) or None, raise_on_error=False
        )

    def adopt(self, selection):
        """Adopt without the open export in the project, as if it were in another code location."""
        file = self.file.with_name("adopted_upstream.py")
        file.write_text(self.file.read_text().replace(", export]", "]"))
        return self.node.comity("adopt", selection, "--file", file, "--allow-skip")

    def export_columns(self):
        assert self.run("export").success
        return list(self.defs.load_asset_value("export"))


@pytest.fixture
def project(tmp_path, monkeypatch):
    # Importing the definitions changes both of these, so have them restored.
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(sys.modules, "adopted_classes", None)
    monkeypatch.setitem(sys.modules, "adopted_upstream", None)
    with run_study_harness() as harness:
        yield Project(harness, tmp_path)


@pytest.mark.parametrize("selection", ["*", "cleaned"])
def test_adopted_columns_inherit_classes_by_name_and_lineage(project, selection):
    project.create_coalition()
    with ungoverned_tests():
        assert project.run().success
    report = project.adopt(selection)
    assert report["downstream_of_classified"] == (["cleaned", "renamed"] if selection == "*" else ["cleaned"])
    assert project.export_columns() == ["id"]


@pytest.mark.parametrize(
    ("entry", "adopted"),
    [("", ["people"]), ('\nkeep = ["id"]', ["cleaned", "people", "renamed"])],
    ids=["open", "allowlist"],
)
def test_python_asset_with_unknown_classes_is_adopted_only_behind_an_allowlist(project, entry, adopted):
    project.file.write_text(project.file.read_text().replace('"dagster/column_lineage": lineage', ""))
    project.create_coalition(export_entry=entry)
    with ungoverned_tests():
        assert project.run().success
    report = project.node.comity("adopt", "*", "--file", project.file, "--allow-skip")
    assert [entry["asset"] for entry in report["adopted"]] == adopted
    if not entry:
        assert project.run("renamed", "cleaned").success
    assert project.export_columns() == ["id"]


def test_column_that_the_policy_lists_as_plain_inherits_no_class(project):
    project.create_coalition(cleaned='columns = { id = "plain", Diagnosis = "personal", contact = "plain" }')
    with ungoverned_tests():
        assert project.run().success
    project.adopt("*")
    assert project.export_columns() == ["id", "contact"]


def test_derived_asset_that_audit_mode_rebuilt_is_not_adopted(project):
    # Without column lineage, only a governed step can tell that `contact` is a copy.
    project.file.write_text(project.file.read_text().replace('"dagster/column_lineage": lineage', ""))
    project.create_coalition(renamed='drop = ["Diagnosis", "contact"]')
    assert project.run().success
    project.node.comity("audit-mode", "start", "*/**", "export")
    assert project.run().success
    project.node.comity("audit-mode", "end", "*/**")

    assert project.adopt("*")["adopted"] == []
    assert (
        get_step_failure(project.run("export"), "export")[1]["comity/causes"][0]["code"] == "content_changed"
    )
    assert project.run("renamed", "cleaned").success
    assert project.export_columns() == ["id"]


def test_wildcard_class_reaches_known_columns_and_blocks_adoption_of_unknown_ones(project):
    text = (
        project.file.read_text()
        .replace('{"work_email": "contact"}', "{}")
        .replace('"dagster/column_lineage": lineage', "")
    )
    project.file.write_text(
        text.replace("[people,", "[dg.asset(name='opaque', deps=[people])(lambda: 1), people,")
    )
    project.create_coalition()
    with ungoverned_tests():
        assert project.run().success
    (skipped,) = project.adopt("cleaned,opaque")["left_out"]
    assert skipped["asset"] == "opaque"
    assert "It may contain *email" in skipped["why"]
    assert project.export_columns() == ["id"]


def test_partners_see_an_adoption_but_no_private_column_names(project):
    project.create_coalition()
    members = [project.node, project.harness.member(INSTITUTE)]
    policy = build_policy_toml({"*/people": "internal", "*/cleaned": "internal"})
    project.harness.create_coalition("study", members, policy)
    with ungoverned_tests():
        assert project.run().success
    report = project.adopt("people,renamed,cleaned")
    assert [entry["asset"] for entry in report["left_out"]] == ["cleaned"]
    assert project.node.get_latest_version("people", "study")["adopted"]


def test_source_asset_can_be_adopted_after_every_period_of_audit_mode(project):
    project.create_coalition()
    project.file.write_text("import time" + project.file.read_text().replace("[1, 2]", "[1, time.time_ns()]"))
    for _ in range(3):
        project.node.comity("audit-mode", "start", "*/**")
        assert project.run("people").success
        project.node.comity("audit-mode", "end", "*/**")
        assert len(project.adopt("people")["adopted"]) == 1
