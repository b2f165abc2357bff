"""Tests that adoption doesn't lose the class of a column that a macro renamed."""

import pytest

from comity.node.client.column_schemas import ColumnClassesRequest
from dbt_processes import DBT, run_dbt
from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

POLICY = build_policy_toml(
    {
        "*/customers": 'internal\ncolumn_classes = { personal = ["email"] }',
        "*/feed": 'outgoing\nkeep = ["id", "contact"]',
        "*/**": "internal",
    }
)


@pytest.fixture
def project(shop):
    shop.start(policy=POLICY)
    shop.write(
        "macros",
        columns="{% macro columns() %} id, email as contact {% endmacro %}",
        require_comity="{% macro require_comity() %}{% endmacro %}",
    )
    renaming_sql = "select {{ columns() }} from {{ ref('customers') }}"
    shop.write(staged=renaming_sql, unexported=renaming_sql, joined=select("staged"), feed=select("joined"))
    return shop


def adopt(shop):
    report = shop.node.comity("adopt", "*", "--dbt", shop.folder, "--allow-skip")
    return {entry["asset"] for entry in report["adopted"]}


def test_model_with_unseen_macros_is_not_adopted_upstream_of_an_export(project):
    project.write("macros", places="{% macro places() %} id, region as area {% endmacro %}")
    project.write(harmless="select {{ places() }} from {{ ref('customers') }}")
    run_dbt([DBT, "build"], project.folder).check_returncode()
    adopted = adopt(project)
    assert {"customers", "harmless"} <= adopted
    assert adopted.isdisjoint({"staged", "joined", "feed", "unexported"})


def test_adoption_uses_the_lineage_from_audit_mode(project):
    project.node.comity("audit-mode", "start", "*/**")
    project.dbt("build").expect(0)
    project.node.comity("audit-mode", "end", "*/**")
    assert {"staged", "joined"} <= adopt(project)
    classes = project.node.bridge.find_column_classes(ColumnClassesRequest("joined", ["contact"])).classes
    assert "personal" in classes["contact"]
    report = project.dbt("--json", "build", "-s", "feed").expect(1).report
    assert "personal_kept" in report["models"]["feed"]["causes"]
