"""Tests proposed closed policies, and `comity policy lint --dagster`.

The command compares a policy with a Dagster project, and doesn't need a node.
"""

from __future__ import annotations

import pytest

from comity.libraries.export_detection import ProjectAsset, detect_export
from comity.libraries.sql_tracing.selected_columns import find_selected_columns
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import (
    generate_policy_files,
    propose_policy_additions,
    write_missing_policy_files,
)
from comity.node.coalition.policy_project_comparison import ProjectComparison
from comity.node.coalition.shadowed_exports import find_shadowed_exports
from command_line import run_comity

PEOPLE = ProjectAsset("people", columns=["email", "ward"])


def write_proposal(folder, tables, external=(), lines=""):
    """Write a closed proposal, with additional lines in the entry of `partner_export`."""
    files, _ = generate_policy_files(tables, external, is_closed=True)
    files["policy.toml"] = files["policy.toml"].replace('/partner_export"\n', f'/partner_export"\n{lines}\n')
    write_missing_policy_files(folder, files)
    return read_policy(folder / "policy.toml")


def lint(source, *tables):
    problems = ProjectComparison(source, tables, (), "a.example").find_problems()
    return {problem["code"]: f"{problem['message']} ({problem['hint']})" for problem in problems}


@pytest.mark.parametrize(("external", "fallback"), [((), "*/**"), (("crm/users",), "*/*")])
def test_proposal_has_one_entry_per_prefix_and_export(tmp_path, external, fallback):
    names = ("a", "external_ids", "marts/a", "marts/x/b", "marts/external/c", "raw/external/d")
    tables = [
        *(ProjectAsset(name, columns=["email"]) for name in names),
        ProjectAsset("e", schema="outbound"),
    ]
    source = write_proposal(tmp_path, tables, external)
    assert {entry.pattern: entry.data_class for entry in source.policy.assets} == {
        **dict.fromkeys(("*/e", "*/marts/external/c", "*/marts/external/**", "*/exports/**"), "outgoing"),
        **dict.fromkeys(("*/marts/**", "*/raw/**", fallback), "internal"),
    }
    assert not list(find_shadowed_exports(source))
    assert propose_policy_additions(source.policy, tables) == ("", "")
    assert not detect_export("marts/external/c"), "a new word must not stop a step"


def test_large_proposal_is_summarized(tmp_path):
    outputs = [f"external/t{number}" for number in range(110)]
    (tmp_path / "job.py").write_text(f"with comity.step(outputs={outputs}):\n    pass\n")
    output = run_comity("policy", "template", tmp_path / "comity", "--scripts", tmp_path, "--closed").output
    assert "Proposed 110 exports" in output
    assert len(output.splitlines()) < 12


def test_proposal_matches_no_external_asset(tmp_path):
    written = ("a", "x/b", "x/y/c", "x/y/z/d", "external/e")
    external = ("f", "x/y/g", "external/h")
    policy = write_proposal(tmp_path, list(map(ProjectAsset, written)), external).policy
    assert tuple(name for name in (*written, *external) if policy.find_entry(f"a.example/{name}")) == written


def test_lint_does_not_mistake_a_source_or_an_unrelated_table_for_a_renamed_export(tmp_path):
    partner = ProjectAsset("partner")
    export = ProjectAsset("partner_export", parents=["partner"])
    source = write_proposal(tmp_path, [partner, export], lines='keep = ["ward", "login"]')
    unrelated_asset = ProjectAsset("prices_export", parents=["partner"], selected=["price"])
    for others in ([], [ProjectAsset("acme", parents=["partner"])], [unrelated_asset]):
        assert "renamed" not in lint(source, partner, *others)["entry_stale"], others
    renamed = ProjectAsset("partner_v2", parents=["partner"])
    assert "likely renamed to partner_v2" in lint(source, partner, renamed)["entry_stale"]


def test_lint_reports_deleted_and_renamed_exports_and_undecided_columns(tmp_path):
    export = ProjectAsset("partner_export", parents=["people"])
    source = write_proposal(
        tmp_path, [PEOPLE, export], lines='keep = ["ward", "login"]\nwithhold = ["email"]'
    )
    assert lint(source, PEOPLE, export) == {}
    assert "renamed" not in lint(source, PEOPLE)["entry_stale"]
    problems = lint(source, PEOPLE, ProjectAsset("acme", parents=["people"]))
    assert "renamed" not in problems["entry_stale"]
    same_columns = ProjectAsset("acme", parents=["people"], columns=["ward", "login", "email"])
    assert "likely renamed to acme" in lint(source, PEOPLE, same_columns)["entry_stale"]
    assert "may have personal columns (email)" in problems["asset_unclassified"]
    wider_asset = ProjectAsset(
        "partner_export",
        parents=["people"],
        selected=["*", "WARD", "email", "login", "age"],
        sources={"login": ["email"]},
    )
    assert (
        "columns: login (kept, but personal), age (" in lint(source, PEOPLE, wider_asset)["column_undecided"]
    )


@pytest.mark.parametrize(
    ("old", "new", "renamed"),
    [
        (["empty_export", "partner_export", "eu_export"], "partner_customers", ["partner_export"]),
        (["acme_export", "acme_eu_export"], "acme_eu_export_v2", ["acme_eu_export"]),
        (["export_1", "export_2"], "export_3", []),
        (["empty_export"], "customers", []),
    ],
)
def test_asset_is_suggested_as_rename_of_at_most_one_entry(tmp_path, old, new, renamed):
    source = write_proposal(tmp_path, [PEOPLE, *(ProjectAsset(f"shop/marts/{name}") for name in old)])
    tables = [PEOPLE, ProjectAsset(f"shop/marts/{new}", parents=["people"])]
    problems = ProjectComparison(source, tables, (), "a.example").find_problems()
    patterns = [problem["message"].split()[1] for problem in problems if "renamed" in problem["hint"]]
    assert patterns == [f"*/shop/marts/{name}" for name in renamed]


def test_retired_entry_is_reported_only_if_its_asset_exists(tmp_path):
    export = ProjectAsset("partner_export")
    file = tmp_path / "policy.toml"
    write_proposal(tmp_path, [export], lines="keep = []")
    file.write_text(
        file.read_text().replace('[]\ndata_class = "outgoing"', '[]\ndata_class = "internal/retired"')
    )
    assert lint(read_policy(file)) == {}
    assert "still exists" in lint(read_policy(file), export)["column_undecided"]
    run_comity("policy", "lint", file, "--strict")


@pytest.mark.parametrize(
    ("sql", "columns"),
    [
        ("with t as (select ward, 1 as n from {{ ref('other') }}) select * from t", ["ward", "n"]),
        ("select * exclude (email) from {{ ref('people') }}", ["ward"]),
        ("select *, 1 as n from {{ ref('other') }}", ["*", "n"]),
        ("select ward, {{ more() }} from {{ ref('people') }}", ["ward", "*"]),
        ("""{{ config(post_hook="analyze {{ this }}") }} select ward from t""", ["ward"]),
        ("select from from", ["*"]),
    ],
)
def test_selected_columns_come_from_sql(sql, columns):
    assert find_selected_columns(sql, "duckdb", {"people": PEOPLE.columns}) == columns


@pytest.mark.slow
def test_lint_loads_every_code_location(tmp_path):
    write_proposal(tmp_path / "comity", [PEOPLE, ProjectAsset("partner_export")])
    (tmp_path / "workspace.yaml").write_text("load_from:\n  - python_file: a.py\n  - python_file: b.py\n")
    asset = "import dagster as dg\n@dg.asset(deps={})\ndef {}():\n    return load()[['email']]\n"
    (tmp_path / "a.py").write_text(asset.format([], "people"))
    (tmp_path / "b.py").write_text(asset.format(["people"], "partner_people"))
    command = ("policy", "lint", tmp_path / "comity/policy.toml", "--dagster", tmp_path, "--strict")
    stale_warning, unclassified_warning = run_comity(*command, "--json", status=1).json["names"]
    assert "renamed to partner_people" in stale_warning["hint"]
    assert unclassified_warning["message"].startswith("partner_people has no policy entry")
    (tmp_path / "b.py").write_text("import missing_package")
    assert "b.py did not load" in run_comity(*command, status=2).errors


def test_large_proposal_is_short_and_leaves_unreviewed_assets_unclassified(tmp_path):
    exports = [f"marts/external/t{number}" for number in range(110)] + ["reports/a_export"]
    tables = [ProjectAsset(name, columns=["email"]) for name in (*exports, "reports/people")]
    source = write_proposal(tmp_path, tables, ["reports/source"])
    assert len((tmp_path / "policy.toml").read_text().splitlines()) < 70
    assert all(source.policy.find_entry(f"a.example/{name}").export for name in exports)
    assert lint(source, *tables)["asset_unclassified"].startswith("reports/people")
    assert propose_policy_additions(source.policy, tables) == ("", "")
    run_comity("policy", "lint", tmp_path / "policy.toml", "--strict")
