"""Tests that dbt's class declarations take effect, or are reported by both the linter and runs."""

from __future__ import annotations

import json

import pytest

from comity.libraries.export_detection import ProjectAsset
from comity.libraries.sql_tracing.dbt_declarations import has_classified_source, read_dbt_declarations
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.ineffective_declarations import DeclarationChecker, format_run_warnings
from comity.node.coalition.initial_policy import generate_policy_files, write_missing_policy_files
from comity.node.coalition.policy_edits import PolicyEditor
from comity.node.coalition.policy_mistakes import require_known_classes
from comity.node.coalition.source_classes import collect_source_classes, propose_source_classes
from comity.node.maintenance.production_targets import propose_production_targets, write_production_targets
from comity.node.node_dir.config import Config, read_config, write_config
from command_line import run_comity

MASK = 'mask = ["note"]'
SOURCE = "source.shop.crm.people"


def declare(name):
    return {"meta": {"comity": {"data_class": name}}}


def build_manifest(source=(), model=()):
    """Build a project in which `marts/feed` reads a source through the ephemeral model `base`."""
    base = {"resource_type": "model", "name": "base", "config": {"materialized": "ephemeral"}}
    feed = {"resource_type": "model", "name": "feed", "config": {"schema": "marts"}, **dict(model)}
    feed_id = "model.shop.feed" + (".v1" if "version" in feed else "")
    return {
        "metadata": {"adapter_type": "duckdb"},
        "sources": {
            SOURCE: {"resource_type": "source", "source_name": "crm", "name": "people", **dict(source)}
        },
        "nodes": {
            "model.shop.base": base | {"depends_on": {"nodes": [SOURCE]}},
            feed_id: feed | {"depends_on": {"nodes": ["model.shop.base"]}},
            "seed.shop.codes": {
                "resource_type": "seed",
                "name": "codes",
                "config": {"schema": "marts", "materialized": "seed"},
            },
        },
    }


def write_policy(folder, entries):
    entry = '[[assets]]\npattern = "*/{}"\ndata_class = "internal"\n{}\n'
    (folder / "policy.toml").write_text("".join(entry.format(*pair) for pair in entries.items()))
    return read_policy(folder / "policy.toml").policy


def lint(folder, manifest):
    (folder / "manifest.json").write_text(json.dumps(manifest))
    result = run_comity(
        "policy", "lint", folder / "policy.toml", "--dbt", folder / "manifest.json", "--json"
    ).json
    return [warning["code"] for warning in (*result["names"], *result["problems"])]


MARTS = {"marts/**": ""}
CLASSIFIED = {"marts/**": 'column_classes = { personal = ["ICE"] }'}
ICE = {"columns": {"ice": declare("personal")}}
VERSIONED = {"version": 1, "alias": "feed_v1"}


@pytest.mark.parametrize(
    ("source", "model", "entries", "codes"),
    [
        (ICE, {}, MARTS, ["dbt_source_class_ignored"]),
        (ICE, {}, {"**": ""}, ["dbt_source_class_ignored"]),
        (ICE, {}, CLASSIFIED, []),
        (ICE, ICE, MARTS, []),
        (declare("health"), {}, MARTS, ["dbt_class_differs"]),
        ({}, declare("outgoing"), MARTS, ["dbt_class_differs"]),
        ({}, {"columns": {"ice": declare("persnal")}}, MARTS, ["dbt_class_unknown"]),
        ({}, {"columns": {"ice": declare("pii")}}, MARTS, ["dbt_class_unknown"]),
        ({}, {"columns": {"ice": declare("pii")}}, {"marts/feed": 'drop = ["class:pii"]'}, []),
        ({"columns": {"ice": declare("Personal")}}, {}, MARTS, ["dbt_meta_invalid"]),
        ({}, {"meta": {"commity": {"data_class": "outgoing"}}}, MARTS, ["dbt_meta_invalid"]),
        ({}, {"meta": {"commit": "a", "community": "b", "commodity": "c"}}, MARTS, []),
        ({}, ICE, {"other": ""}, ["dbt_ungoverned"]),
        ({}, {}, {"base": MASK}, ["dbt_never_built"]),
        ({}, {}, {"crm/**": MASK}, ["dbt_never_built"]),
        ({}, VERSIONED, {"marts/feed": MASK, "**": ""}, ["dbt_pattern_unmatched"]),
        ({}, VERSIONED, CLASSIFIED, ["dbt_pattern_unmatched"]),
        ({}, VERSIONED, {"feed_v1": "", **CLASSIFIED}, []),
        ({}, {}, {"old/feed": MASK, **MARTS}, ["dbt_pattern_unmatched"]),
        ({}, {}, {**MARTS, "marts/feed": MASK}, ["pattern_behind"]),
        ({}, {}, {"marts/feed": MASK, "python_asset": MASK, **MARTS}, []),
    ],
)
def test_lint_and_runs_report_the_same_problems(tmp_path, source, model, entries, codes):
    manifest = build_manifest(source, model)
    policy = write_policy(tmp_path, entries)
    checker = DeclarationChecker(policy, read_dbt_declarations(manifest), "a.example")
    problems = (*checker.find_ineffective_classes(), *checker.find_ineffective_entries())
    assert [problem.code for problem in problems] == lint(tmp_path, manifest) == codes


def test_run_accounts_for_other_policies_and_other_writers(tmp_path):
    tables = read_dbt_declarations(build_manifest(ICE))
    checkers = [
        DeclarationChecker(write_policy(tmp_path, entries), tables, "a.example", ["crm/people"])
        for entries in ({"crm/people": MASK}, CLASSIFIED)
    ]
    assert format_run_warnings(checkers[:1])
    assert not format_run_warnings(checkers)


@pytest.mark.parametrize("is_closed", [True, False])
def test_generated_policy_applies_source_classes(tmp_path, is_closed):
    columns = {name: declare("personal") for name in ("email", '"Next of Kin"', "a*b", "größe\n")}
    columns |= {"icd": declare("health") | {"config": {"meta": {"owner": "x"}}}, "id": declare("plain")}
    manifest = build_manifest({"columns": columns})
    tables = read_dbt_declarations(manifest)
    classes, rules = propose_source_classes(write_policy(tmp_path, MARTS), tables)
    assert ('"Next of Kin"' in classes, '"health"' in rules) == (True, True)
    files, _ = generate_policy_files(
        [ProjectAsset("marts/feed")],
        ["crm/people"],
        is_closed=is_closed,
        source_classes=collect_source_classes(tables),
    )
    write_missing_policy_files(tmp_path / "new", files)
    source = read_policy(tmp_path / "new/policy.toml")
    require_known_classes(source, (), ())
    assert (lint(tmp_path / "new", manifest), propose_source_classes(source.policy, tables)) == ([], ("", ""))
    editor = PolicyEditor(source.lines.document)
    editor.close_data_class("outgoing")
    assert {"*email", "Next of Kin"} <= set(editor.document.values["column_classes"]["personal"])


@pytest.mark.parametrize(
    ("current", "names", "targets", "is_current"),
    [
        ("prod", "dev ci prod pre-prod", "prod", True),
        ("dev", "dev prod", "prod", False),
        ("", "dev prod", "prod", False),
        ("devon", "dev_ann prod_eu devon", "devon prod_eu", True),
        ("blue", "local blue green", "blue green", True),
        ("acme", "acme prod", "", False),
        ("dev", "dev products", "", False),
    ],
)
def test_proposes_production_targets(tmp_path, current, names, targets, is_current):
    assert propose_production_targets([(current, names.split())]) == (targets.split(), is_current)
    file = tmp_path / "node.toml"
    write_config(file, Config("a.example", "spiffe://a.example/node/n1"))
    write_production_targets(file, targets.split())
    assert list(read_config(file).production_targets) == targets.split()


def test_graph_without_sources_has_no_classified_source():
    graph = build_manifest(source={"columns": {"email": declare("personal")}})
    assert has_classified_source(graph, "model.shop.feed")
    del graph["sources"]
    assert not has_classified_source(graph, "model.shop.feed")
