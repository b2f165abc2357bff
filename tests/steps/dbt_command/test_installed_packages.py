"""Tests the proposed policy and the warnings for a project with an installed package that imitates Elementary."""

import pytest

from comity.steps.dbt_command.parsing import describe_project
from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow


def install_package(shop):
    package = shop.folder / "dbt_packages/elementary"
    (package / "models").mkdir(parents=True)
    (package / "dbt_project.yml").write_text("{name: elementary, version: '1.0'}")
    (package / "models/test_result_rows.sql").write_text("select 1 as id")


def test_only_models_of_packages_are_described_as_such(shop):
    install_package(shop)

    tables = describe_project(shop.folder, traces=False)["tables"]

    assert {table.asset: table.package for table in tables if table.package} == {
        "test_result_rows": "elementary"
    }


def test_samples_of_failing_rows_cause_one_warning_until_they_are_turned_off(shop):
    shop.start(policy=build_policy_toml({"*/**": 'internal\ncolumn_classes = { personal = ["email"] }'}))
    install_package(shop)
    file = shop.folder / "dbt_project.yml"
    flag = "require_explicit_package_overrides_for_builtin_materializations: false"
    file.write_text(file.read_text().replace("flags:", f"flags:\n  {flag}"))
    shop.write(first=select("customers"), second=select("customers"))
    shop.write(
        "tests", no_first=select("first") + " where false", no_second=select("second") + " where false"
    )

    assert shop.dbt("build").expect(0).output.count("test_sample_row_count") == 1
    output = shop.dbt("build", "--vars", "{test_sample_row_count: 0}").expect(0).output
    assert "test_sample_row_count" not in output


def test_samples_of_failing_rows_are_refused_in_a_schema_of_exports(shop):
    entries = {"*/agency/feed": 'outgoing\nkeep = ["id"]', "*/**": "internal"}
    shop.start(policy=build_policy_toml(entries, more='[column_classes]\npersonal = ["email"]\n'))
    install_package(shop)
    file = shop.folder / "dbt_project.yml"
    flag = "require_explicit_package_overrides_for_builtin_materializations: false"
    text = file.read_text().replace("flags:", f"flags:\n  {flag}")
    file.write_text(text.replace("models:", "models:\n  elementary: {+schema: agency}"))
    shop.write(feed=select("customers", schema="agency"))

    refused = shop.dbt("build").expect(1, repeat_buyers="error", feed="success")

    setting = refused.messages["repeat_buyers"].split("`")[1]
    file.write_text(f"{file.read_text()}vars:\n  {setting}\n")
    shop.dbt("build").expect(0)
