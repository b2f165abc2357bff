"""Tests that no dbt model is recorded as reading a version whose rows a hook has changed."""

import pytest
from dagster_dbt.core import resource

from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

CHANGE = "update areas set region = 'elsewhere'"
AREAS = "select id, region from {{ ref('customers') }}"
PYTHON_CHANGE = f"""
def model(dbt, session):
    dbt.ref("areas")
    session.execute({CHANGE!r})
    return session.sql("select 1 as done")
"""


@pytest.fixture
def project(shop):
    shop.start(policy=build_policy_toml({"*/feed": 'outgoing\nkeep = ["id", "region"]', "*/**": "internal"}))
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").unlink()
    shop.write(
        areas="{{ config(materialized='table') }} " + AREAS, feed=select("areas", materialized="table")
    )
    return shop


def select_after(parent, earlier):
    return f"{select(parent, materialized='table')} where exists ({select(earlier)})"


def write_readers(shop):
    shop.write(
        shown=select("areas", materialized="view"),
        writer=select("shown", materialized="table", pre_hook="select 1", post_hook=CHANGE),
        feed=select_after("areas", "writer"),
        report=select_after("shown", "writer"),
    )


def test_readers_after_a_hook_are_refused_until_the_statement_is_moved(project):
    write_readers(project)

    project.dbt("build").expect(1, writer="success", feed="error", report="error")

    project.write(
        areas=f"{{{{ config(materialized='table', post_hook={CHANGE!r}) }}}} {AREAS}", writer=select("shown")
    )
    project.dbt("build").expect(0)
    assert project.query("select distinct region from feed") == [("elsewhere",)]


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_audit_mode_predicts_the_refusal(project, runner, monkeypatch):
    # `dbt --version` would check online for updates.
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    write_readers(project)
    project.node.comity("audit-mode", "start", "*/**")

    assert project.build(runner)

    entries = project.node.comity("audit-mode", "report")["observations"]
    refused = {entry["asset"].partition("/")[2] for entry in entries if entry["code"] == "content_changed"}
    assert refused == {"feed", "report"}


def test_python_model_that_changes_a_table_is_treated_like_a_pre_hook(project):
    (project.folder / "models/writer.py").write_text(PYTHON_CHANGE)
    project.write(report=select("areas", materialized="table"))
    project.dbt("build", "--exclude", "writer").expect(0)

    project.dbt("build", "--select", "writer").expect(1, writer="error")

    project.dbt("build", "--select", "report").expect(1, report="error")


def test_only_a_pre_hook_that_changes_the_models_input_keeps_it_from_being_recorded(project):
    project.write(feed=select("areas", materialized="table", pre_hook=f"{CHANGE} where false"))
    project.dbt("build").expect(0)
    version = project.node.get_latest_version("feed")
    project.write(feed=select("areas", materialized="table", pre_hook=CHANGE))

    project.dbt("build").expect(1, feed="error")

    assert project.node.get_latest_version("feed")["actuation"] == version["actuation"]


def test_internal_model_cannot_read_what_an_earlier_commands_hook_has_changed(project):
    project.write(report=select("areas", materialized="table"))
    with (project.folder / "dbt_project.yml").open("a") as file:
        file.write("on-run-end: delete from areas where id = 1\n")
    project.dbt("build").expect(0)

    project.dbt("build", "--select", "report").expect(1, report="error")

    project.dbt("build", "--select", "areas", "report").expect(0)


def test_view_of_an_edited_table_is_recorded_only_after_that_table(project):
    project.write(shown=select("areas", materialized="view"), report=select("shown", materialized="table"))
    project.dbt("build").expect(0)
    project.query(CHANGE)

    project.dbt("build", "--select", "report").expect(1, report="error")
    project.node.comity("adopt", "areas", "--dbt", project.folder)
    project.dbt("build", "--select", "report").expect(0)

    lineage = project.node.comity("lineage", "show", "report")
    assert project.node.get_latest_version("areas")["actuation"] in str(lineage)


def test_internal_model_cannot_read_an_edited_table_without_a_waiver(project):
    project.write(report=select("areas", materialized="table"))
    project.dbt("build").expect(0)
    project.query(CHANGE)

    project.dbt("build", "--select", "report").expect(1, report="error")

    project.dbt("--unbound-reads", "allow", "build", "--select", "report").expect(0)
