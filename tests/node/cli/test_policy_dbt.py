"""Tests that `comity policy lint --dbt` reports every difference between a policy and a dbt project.

It must report nothing where the two agree.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.policy_dbt_comparison import compare_with_dbt, read_dbt_project
from command_line import run_comity
from in_process_nodes import create_member
from memory_coalition import NORTH, SOUTH

POLICY = f"""\
rules = "policy.cedar"
[[assets]]
pattern = "{SOUTH}/orders"
data_class = "other"
[[assets]]
pattern = "{NORTH}/orders"
data_class = "personal/web"
columns = {{ id = "plain", email = "contact", total = "plain" }}
[[assets]]
pattern = "*/staging/*"
data_class = "raw"
[[assets]]
pattern = "*/report"
data_class = "other"
"""
RULES = "".join(
    f'@id("{action}") permit(principal, action == Action::"{action}", resource);\n'
    for action in ("materialize", "include")
)


def declare_class(data_class: str, **more: Any) -> dict[str, Any]:
    return {"meta": {"comity": {"data_class": data_class}}, **more}


def build_model(name: str, columns: dict[str, Any] | None = None, **config: Any) -> dict[str, Any]:
    return {"resource_type": "model", "name": name, "config": config, "columns": columns or {}}


def write_project(directory: Path, *models: dict[str, Any], policy: str = POLICY) -> tuple[object, ...]:
    """A policy and a parsed dbt project. Returns the words of the command that compares them."""
    (directory / "shop/target").mkdir(parents=True, exist_ok=True)
    nodes = {f"model.shop.{model['name']}": model for model in models}
    (directory / "shop/target/manifest.json").write_text(json.dumps({"nodes": nodes, "sources": {}}))
    (directory / "policy.toml").write_text(policy)
    (directory / "policy.cedar").write_text(RULES)
    return ("policy", "lint", directory / "policy.toml", "--dbt", directory / "shop")


def list_differences(directory: Path, *models: dict[str, Any], policy: str = POLICY) -> list[tuple[Any, ...]]:
    """The differences for a project of the north, as code, line, model and column."""
    home = directory / "clinic-north"
    if not home.exists():
        create_member(directory, NORTH)
    result = run_comity(*write_project(directory, *models, policy=policy), "--home", home, "--json").json
    assert (result["dbt"]["member"], result["warnings"]) == (NORTH, len(result["names"]))
    return [
        (warning["code"], warning["line"], warning["model"], warning["model_column"])
        for warning in result["names"]
    ]


CONTRACT = {"enforced": True}
COLUMNS = {"id": {}, "email": declare_class("contact"), "total": {}}
ORDERS = build_model("orders", COLUMNS, contract=CONTRACT, **declare_class("personal"))
STAGED = build_model("stg_orders", schema="staging")


def test_matching_project_has_no_differences(temp_dir: Path) -> None:
    """A data class includes those within it. Models without a statement may be left to wide entries, or to none."""
    assert list_differences(temp_dir, ORDERS, STAGED, build_model("unknown")) == []


def test_reports_dbt_classes_that_policy_does_not_assign(temp_dir: Path) -> None:
    columns = {"id": declare_class("key"), "note": declare_class("health")}
    assert list_differences(
        temp_dir,
        build_model("orders", columns, **declare_class("health")),
        build_model(
            "stg_orders", {"id": declare_class("key")}, schema="staging", **declare_class("personal")
        ),
        build_model("visits", **declare_class("health")),
        build_model("bills", {"iban": declare_class("bank")}),
    ) == [
        ("dbt_class_differs", 7, "model.shop.orders", ""),
        ("dbt_class_differs", 8, "model.shop.orders", "id"),
        ("dbt_column_unlisted", 8, "model.shop.orders", "note"),
        ("dbt_class_differs", 11, "model.shop.stg_orders", ""),
        ("dbt_class_unknown", 2, "model.shop.stg_orders", "id"),
        ("dbt_ungoverned", 2, "model.shop.visits", ""),
        ("dbt_ungoverned", 2, "model.shop.bills", "iban"),
    ]


def test_enforced_contract_columns_are_compared_in_both_directions(temp_dir: Path) -> None:
    columns = {"id": {}, "email": {}, "amount": {}}
    assert list_differences(temp_dir, build_model("orders", columns, contract=CONTRACT), STAGED) == [
        ("dbt_column_unlisted", 8, "model.shop.orders", "amount"),
        ("dbt_column_missing", 8, "model.shop.orders", "total"),
    ]
    assert list_differences(temp_dir, build_model("orders", columns), STAGED) == []


def test_reports_masking_that_changes_declared_column_type(temp_dir: Path) -> None:
    types = {"id": "bigint", "case_id": "varchar(40)", "born": "date", "since": "integer"}
    arguments = write_project(
        temp_dir,
        build_model(
            "stg_orders", {name: {"data_type": kind} for name, kind in types.items()}, schema="staging"
        ),
    )
    with (temp_dir / "policy.cedar").open("a") as rules:
        rules.write(
            '@id("v") @mode("restrict") @reason("v") @obliges("pseudonym(columns=id|case_id);'
            ' coarser(columns=born|since, to=year)")'
            ' forbid(principal, action == Action::"materialize", resource in DataClass::"raw");'
        )
    create_member(temp_dir, NORTH)
    warnings = run_comity(*arguments, "--home", temp_dir / "clinic-north", "--json").json["names"]
    assert sorted(warning["model_column"] for warning in warnings if warning["code"] == "type_changes") == [
        "born",
        "id",
    ]


def test_reports_count_column_under_min_group_rows_rule(temp_dir: Path) -> None:
    """Its name and its declared type say what it holds."""
    obligation_rule = (
        '@id("small") @mode("restrict") @reason("small") @obliges("min_group_rows(column=id, rows=5)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"raw");\n'
    )
    counts = build_model("stg_orders", {"id": {}, "patients": {"data_type": "bigint"}}, schema="staging")
    texts = build_model("stg_names", {"id": {}, "patients": {"data_type": "varchar"}}, schema="staging")
    create_member(temp_dir, NORTH)
    arguments = write_project(temp_dir, counts, texts)
    with (temp_dir / "policy.cedar").open("a") as rules:
        rules.write(obligation_rule)
    result = run_comity(*arguments, "--home", temp_dir / "clinic-north", "--json").json
    assert [(warning["code"], warning["model"], warning["model_column"]) for warning in result["names"]] == [
        ("rows_counted", "model.shop.stg_orders", "patients")
    ]
    assert [(obligation["pattern"], obligation["code"]) for obligation in result["obligations"]] == [
        ("*/staging/*", "min_group_rows")
    ]


def test_reports_dbt_patterns_that_match_no_model(temp_dir: Path) -> None:
    entries = "".join(
        f'[[assets]]\npattern = "{pattern}"\ndata_class = "other"\n'
        for pattern in ("*/ordrs", "*/staging/gone", "*/stagin/**", "*/report", f"{SOUTH}/ordrs")
    )
    policy = f'rules = "policy.cedar"\n{entries}'
    assert list_differences(temp_dir, ORDERS | {"config": {}}, STAGED, policy=policy)[-3:] == [
        ("dbt_pattern_unmatched", line, "", "") for line in (3, 6, 9)
    ]
    output = run_comity(
        *write_project(temp_dir, ORDERS, STAGED, policy=policy), "--home", temp_dir / "clinic-north"
    ).output
    for hint in (
        "did you mean */orders?",
        "remove the entry if the model no longer exists, or pass --dagster if it is for a Python asset",
        "did you mean */staging/**?",
    ):
        assert f"[dbt_pattern_unmatched] ({hint})" in output
    assert "These patterns match nothing in the dbt project: */report." in output


def test_entries_of_python_assets_are_not_reported_as_missing_models(temp_dir: Path) -> None:
    patterns = ["*/order", "*/staging/upload", "*/staging/gone"]
    entries = "".join(f'[[assets]]\npattern = "{pattern}"\ndata_class = "other"\n' for pattern in patterns)
    write_project(temp_dir, build_model("orders"), STAGED, policy=f'rules = "policy.cedar"\n{entries}')
    source = read_policy(temp_dir / "policy.toml")
    project = read_dbt_project(temp_dir / "shop")
    warnings, unused = compare_with_dbt(source, project, NORTH, ["order", "staging/upload"])
    assert [(warning["code"], warning["line"]) for warning in warnings] == [("dbt_pattern_unmatched", 9)]
    assert unused == patterns[:2]


def test_differences_are_warnings_with_suggested_fixes(temp_dir: Path) -> None:
    """Without a home the first card says whose project it is. Without a card, domains do not count."""
    arguments = write_project(temp_dir, build_model("orders", **declare_class("health")), STAGED)
    card = create_member(temp_dir, NORTH).card
    output = run_comity(*arguments, "--card", card).output
    assert (
        f"{temp_dir}/policy.toml:7:1: warning: assets[1].data_class: model.shop.orders is "
        "classified as health in dbt, but as "
        "personal/web in this policy [dbt_class_differs] (use health in this entry, or correct the dbt project)\n"
    ) in output
    assert f"Compared 2 tables from the dbt project, treated as assets that belong to {NORTH}." in output
    assert (
        "model.shop.orders is classified as health in dbt, but as other in this policy"
        in run_comity(*arguments).output
    )
    run_comity(*arguments, "--strict", status=1)


def test_invalid_project_is_rejected_with_actionable_error(temp_dir: Path) -> None:
    arguments = write_project(temp_dir, build_model("orders", meta={"comity": {"dataclass": "health"}}))
    output = run_comity(*arguments, status=2).errors
    assert "meta.comity for model.shop.orders" in output
    manifest = temp_dir / "shop/target/manifest.json"
    for text, problem in (
        ("{", "it is not valid JSON"),
        ('{"nodes": {}}', "Invalid dbt manifest"),
        ("[]", "Invalid dbt manifest"),
    ):
        manifest.write_text(text)
        output = run_comity(*arguments, status=2).errors
        assert str(manifest) in output
        assert problem in output
    manifest.unlink()
    assert f"Run `dbt parse` in {temp_dir}/shop" in run_comity(*arguments, status=2).errors
    assert (
        "only rules"
        in run_comity("policy", "lint", temp_dir / "policy.cedar", "--dbt", temp_dir, status=2).errors
    )


def test_lint_reports_unprotected_assets_and_columns(temp_dir: Path) -> None:
    def build_query_model(name: str, code: str, parent: str, *columns: str, **config: Any) -> dict[str, Any]:
        above = {"raw_code": code, "depends_on": {"nodes": [f"model.shop.{parent}"]}}
        return build_model(name, {column: {} for column in columns}, **config) | above

    arguments = write_project(
        temp_dir,
        ORDERS,
        build_query_model(
            "renamed", "select email as mail from x", "orders", "mail", "phone", schema="staging"
        ),
        build_query_model("looped", "{{ all_renamed() }}", "renamed", schema="staging"),
        build_query_model("outside", "select * from x", "renamed", "mail"),
        build_model("other", {"Email": {}}, schema="staging"),
        policy=POLICY + 'columns = { email = "plain" }\n',
    )
    create_member(temp_dir, NORTH)
    result = run_comity(*arguments, "--home", temp_dir / "clinic-north", "--strict", "--json").json
    assert sorted(
        (entry["asset"].removeprefix(NORTH), *entry["columns"]) for entry in result["left_open"]
    ) == [
        ("*/**",),
        ("*/report", "email"),
        ("/outside",),
        ("/staging/looped",),
        ("/staging/other", "Email"),
        ("/staging/renamed", "phone"),
    ]
    assert (
        f"these columns are unclassified: Email (contact in {NORTH}/orders)" in run_comity(*arguments).output
    )


def test_plain_column_does_not_propagate_class(temp_dir: Path) -> None:
    below = build_model("outside", {}) | {"depends_on": {"nodes": ["model.shop.report"]}}
    policy = POLICY + 'column_classes = { plain = ["email"] }\n'
    arguments = write_project(temp_dir, build_model("report", {"email": {}}), below, policy=policy)
    assert not {"/outside", "/report"} & {
        gap["asset"].removeprefix(NORTH)
        for gap in run_comity(*arguments, "--home", create_member(temp_dir, NORTH).path, "--json").json[
            "left_open"
        ]
    }


@pytest.mark.parametrize(
    ("adapter", "config", "setting", "reason"),
    [
        ("snowflake", {}, 'pseudonymize = ["email"]', ""),
        ("bigquery", {}, 'pseudonymize = ["email"]', "dbt bigquery adapter"),
        ("bigquery", {}, 'pseudonymize = ["class:contact"]', "dbt bigquery adapter"),
        ("bigquery", {"materialized": "view"}, 'mask = ["email"]', ""),
        ("trino", {"materialized": "incremental"}, 'without_flagged = ["refused"]', "opted out"),
        ("trino", {"materialized": "incremental", "unique_key": "email"}, 'mask = ["email"]', "is a key"),
        ("trino", {"materialized": "incremental", "unique_key": "email"}, 'keep = ["id"]', "match existing"),
        ("trino", {}, "generalize = { id = { first = 2 } }", "integer columns"),
        ("snowflake", {"materialized": "dynamic_table"}, 'keep = ["id"]', "outside a governed run"),
        ("sqlserver", {}, 'drop = ["notes"]', "dbt sqlserver adapter"),
        ("sqlserver", {}, "", ""),
    ],
)
def test_reports_what_the_adapter_cannot_enforce(temp_dir, adapter, config, setting, reason):
    entry = f'pattern = "*/orders"\ndata_class = "outgoing"\ncolumn_classes = {{ contact = ["*email"] }}\n{setting}'
    orders = build_model("orders", {"id": {"data_type": "bigint"}, "email": {}}, **config)
    command = write_project(temp_dir, orders, policy=f'rules = "policy.cedar"\n[[assets]]\n{entry}\n')
    manifest = temp_dir / "shop/target/manifest.json"
    manifest.write_text(
        json.dumps(json.loads(manifest.read_text()) | {"metadata": {"adapter_type": adapter}})
    )
    warnings = run_comity(*command, "--json").json["names"]
    messages = [warning["message"] for warning in warnings if warning["code"] == "dbt_not_enforceable"]
    assert [reason in message for message in messages] == ([True] if reason else []), messages


@pytest.mark.parametrize(
    ("adapter", "materialized", "is_suggested"),
    [("snowflake", "table", True), ("snowflake", "view", False), ("trino", "table", False)],
)
@pytest.mark.parametrize("setting", ["", 'column_classes = { contact = ["patient_id"] }'])
def test_suggests_distinct_only_where_it_is_supported(temp_dir, setting, adapter, materialized, is_suggested):
    entry = 'pattern = "*/orders"\ndata_class = "outgoing"\nmin_group = { by = ["ward"], size = 5 }'
    entry += f"\n{setting}"
    orders = build_model("orders", {"patient_id": {}, "ward": {}}, materialized=materialized)
    command = write_project(temp_dir, orders, policy=f'rules = "policy.cedar"\n[[assets]]\n{entry}\n')
    manifest = temp_dir / "shop/target/manifest.json"
    manifest.write_text(
        json.dumps(json.loads(manifest.read_text()) | {"metadata": {"adapter_type": adapter}})
    )
    warnings = run_comity(*command, "--json").json["names"]
    (warning,) = (warning for warning in warnings if warning["code"] == "persons_not_counted")
    assert ("distinct=" in warning["message"], "distinct" in warning["hint"]) == (is_suggested, is_suggested)
