"""Tests that `comity policy lint` and `publish` report misspelled classes and columns, but not intentional names."""

from __future__ import annotations

import json
from pathlib import Path

import pandas as pd
import pytest

from comity.libraries.export_detection import ProjectAsset
from comity.node.coalition.column_typos import KnownColumns, find_misspelled_columns, list_project_columns
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_policy_files, write_missing_policy_files
from comity.node.coalition.policy_mistakes import require_known_classes
from comity.protocol.errors import ConfigError
from command_line import run_comity
from script_clinic import run_copy_step, run_source_step
from study_coalitions import NORTH, build_policy_toml, run_study_harness

COLUMNS = ("customer_id", "email", "city", "country", "opted_out", "sales_2025", "score_a")


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("comity").mkdir()


def write_policy(settings="", top="", data_class="outgoing", more=""):
    path = Path("comity/policy.toml")
    path.write_text(
        f'{top}\n[[assets]]\npattern = "*/feed"\ndata_class = "{data_class}"\n{settings}\n{more}\n'
    )
    return path


def build_entry(name, data_class):
    return f'[[assets]]\npattern = "*/{name}"\ndata_class = "{data_class}"\n'


def list_suggestions(warnings, code):
    hints = (warning["hint"] for warning in warnings if warning["code"] == code)
    return [hint.removeprefix("did you mean ").removesuffix("?") for hint in hints]


def lint(*options, code="unknown_column", status=1):
    result = run_comity("policy", "lint", "comity/policy.toml", "--strict", "--json", *options, status=status)
    return list_suggestions(result.json["names"], code)


def suggest_columns(path, *known):
    return list_suggestions(find_misspelled_columns(read_policy(path), known), "unknown_column")


@pytest.mark.parametrize(
    ("options", "intended"),
    [
        ({"data_class": "outgoign", "top": 'closed = ["outgoing"]'}, "outgoing"),
        ({"data_class": "outgoign/eu", "more": build_entry("b", "outgoign/us")}, "outgoing/eu"),
        ({"data_class": "outgoing/partnr", "top": 'closed = ["outgoing/partner"]'}, "outgoing/partner"),
        (
            {
                "data_class": "exprots",
                "top": 'closed = ["exports"]',
                "more": build_entry("b", "exprots") + build_entry("c", "exports"),
            },
            "exports",
        ),
        ({"top": 'closed = ["outgoign"]'}, "outgoing"),
        ({"top": 'sealed = ["outgong"]'}, "outgoing"),
        (
            {"data_class": "outgoign", "more": '[[releases]]\ndata_class = "outgoign"\nrecipients = ["*"]'},
            "outgoing",
        ),
        ({"top": '[column_classes.outgonig]\npersonal = ["email"]'}, "outgoing"),
        ({"data_class": "internal", "top": '[column_classes]\npersnal = ["email"]'}, "personal"),
        ({"settings": 'drop = ["class:persnal"]'}, "personal"),
        ({"settings": 'drop = ["class:secert"]', "top": '[column_classes]\nsecret = ["pin"]'}, "secret"),
    ],
)
def test_misspelled_class_fails_lint_and_is_not_published(options, intended):
    source = read_policy(write_policy(**options))
    assert intended in lint(code="unknown_class")
    with pytest.raises(ConfigError, match=f"did you mean {intended}\\?"):
        require_known_classes(source, [], [])


@pytest.mark.parametrize(
    "options",
    [
        {
            "data_class": "outgoing/eu",
            "top": 'closed = ["outgoing/us"]',
            "more": build_entry("b", "outgoing/us"),
        },
        {
            "data_class": "tier1",
            "top": 'closed = ["tier2"]',
            "more": build_entry("b", "tier1") + build_entry("c", "tier2"),
        },
        {"data_class": "health", "top": 'sealed = ["health", "wealth"]', "more": build_entry("b", "wealth")},
        {"data_class": "external", "more": build_entry("b", "external")},
    ],
)
def test_similar_classes_can_be_intentional(options):
    require_known_classes(read_policy(write_policy(**options)), [], [])


@pytest.mark.parametrize(
    ("settings", "intended"),
    [
        ('keep = ["ctiy"]', ["city"]),
        ('keep = ["customer_di", "CITY", "emal"]', ["customer_id", "email"]),
        ('keep = ["city"]\nkeep_personal = ["e_mail"]', ["email"]),
        ('keep = ["city"]\nplain = ["cty"]\nwithhold = ["emial"]', ["city", "email"]),
        ('mask = { emial = "hidden" }\npseudonymize = ["customerid"]', ["email", "customer_id"]),
        ('generalize = { citty = { first = 2 } }\ndrop = ["*emial"]', ["*email", "city"]),
        (
            'without_listed = { custmer_id = "optouts" }\nwithout_flagged = ["opt_out"]',
            ["customer_id", "opted_out"],
        ),
        ('min_group = { by = "ciyt", size = 5, distinct = "costumer_id" }', ["city", "customer_id"]),
        ('rows_by = "ctiy"\ncolumn_classes = { personal = ["emial"] }', ["city", "email"]),
        ('[column_classes]\npersonal = ["*emial", "*phone"]', ["*email"]),
        ('[[purposes]]\nname = "study"\ncolumns = ["ctiy"]', ["city"]),
        ('keep = ["planned", "sales_2026", "score_b", "customer_name", "country", "county"]', []),
        ('keep = ["*"]\ndrop = ["*phone", "class:personal"]', []),
    ],
)
def test_column_is_compared_with_known_columns(settings, intended):
    path = write_policy(settings)
    assert suggest_columns(path, KnownColumns("a.example/feed", COLUMNS, is_complete=True)) == intended
    assert suggest_columns(path) == []


def test_unknown_column_is_reported_only_if_the_difference_is_unlikely_to_be_intended():
    path = write_policy('keep = ["county", "customer_ids", "emial", "ctiy"]')
    tables = [
        ProjectAsset("people", columns=COLUMNS),
        ProjectAsset("feed", parents=["people"], mentioned=["ctiy"]),
    ]
    assert suggest_columns(path, *list_project_columns(tables, "a.example")) == ["email"]
    assert suggest_columns(path, KnownColumns("a.example/other", COLUMNS, is_complete=True)) == []


@pytest.mark.parametrize("is_closed", [False, True])
def test_generated_policy_has_no_typos(is_closed):
    tables = [
        ProjectAsset("people", columns=["name", "first_name", "birth_date"]),
        ProjectAsset("partner_export", columns=["emails", "iphone", "game", "sn"], parents=["people"]),
    ]
    write_missing_policy_files(Path("comity"), generate_policy_files(tables, (), is_closed=is_closed)[0])
    assert suggest_columns(Path("comity/policy.toml"), *list_project_columns(tables[1:], "a.example")) == []
    assert lint(code="unknown_class", status=None) == []


def test_lint_uses_the_columns_that_a_dbt_model_selects():
    model = {
        "resource_type": "model",
        "name": "feed",
        "raw_code": "select id, email from {{ ref('people') }}",
    }
    manifest = {"metadata": {"adapter_type": "duckdb"}, "nodes": {"model.shop.feed": model}, "sources": {}}
    Path("manifest.json").write_text(json.dumps(manifest))
    write_policy('keep = ["id", "emal"]')
    assert lint("--dbt", "manifest.json") == ["email"]


@pytest.mark.slow
def test_lint_and_publish_use_the_columns_that_the_node_knows(monkeypatch):
    def write_both_policies(keep, drop):
        write_policy(
            f'keep = ["{keep}"]',
            'closed = ["outgoing"]\n[[purposes]]\nname = "study"',
            more=f'{build_entry("people", "internal")}drop = ["{drop}"]',
        )

    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
        monkeypatch.setenv("COMITY_HOME", str(north.home))
        home = ("--home", north.home)
        write_both_policies("city", "notes")
        run_comity("policy", "publish", "--accept-loss", *home)
        run_source_step("people", pd.DataFrame({"city": ["a"], "notes": ["b"], "note": ["c"], "age": [3]}))
        run_copy_step("people", "feed")
        assert lint(*home, status=0) == []

        write_both_policies("cty", "agee")
        assert lint(*home) == ["city", "age"]
        assert "did you mean city?" in run_comity("policy", "publish", *home, status=2).errors
        for _ in ("changed", "already active"):
            published = run_comity("policy", "publish", "--accept-loss", "--json", *home).json
            assert published["in_force"]
            assert list_suggestions(published["warnings"], "unknown_column") == ["city", "age"]
