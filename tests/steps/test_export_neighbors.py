"""Tests new assets in a schema of exports, and review decisions that would make a dbt model or test fail."""

import json

import pandas as pd
import pytest
import typer

import comity
from comity.node.cli.terminal.options import CommonOptions, SigningOptions
from comity.node.coalition.entry_settings import PERSONAL_RULE
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import (
    ProjectAsset,
    generate_policy_files,
    write_missing_policy_files,
)
from comity.node.coalition.policy_project_comparison import ProjectComparison
from command_line import run_comity
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from warehouse_clinic import open_step

EXPORT = 'outgoing\nkeep = ["id"]'
ORDERS = pd.DataFrame({"id": range(60), "amount": [1.5, 2.5] * 30})


def format_policy(entries):
    return 'closed = ["outgoing"]\n' + build_policy_toml({**entries, "*/**": "internal"})


def write_policy(folder, entries):
    (folder / "comity").mkdir()
    (folder / "comity/policy.cedar").write_text('@id("all") permit(principal, action, resource);')
    (folder / "comity/policy.toml").write_text(format_policy(entries))
    return folder / "comity/policy.toml"


def write_manifest(folder, names, *tests, **config):
    nodes = {f"test.shop.{test['name']}": test for test in tests}
    for path in names:
        schema, _, name = path.rpartition("/")
        settings = {"schema": schema or None, "materialized": "table", **config}
        nodes[f"model.shop.{name}"] = {"resource_type": "model", "name": name, "config": settings}
    (folder / "target").mkdir()
    manifest = {"nodes": nodes, "sources": {}, "metadata": {"adapter_type": "postgres"}}
    (folder / "target/manifest.json").write_text(json.dumps(manifest))


def lint(policy, code):
    report = run_comity("policy", "lint", policy, "--dbt", policy.parents[1], "--json").json
    return [warning["model"].rpartition(".")[2] for warning in report["names"] if warning["code"] == code]


def write(node, name, inputs=()):
    with open_step(node, inputs=list(inputs), outputs=[name], store=node.home / "data") as step:
        step.write(name, ORDERS)


@pytest.mark.parametrize("external", [(), ("raw/people",)])
def test_proposal_denies_new_assets_under_a_prefix_with_only_exports(tmp_path, external):
    names = ("vendor/a_export", "marts/b", "marts/b_export", "marts/acme/c_export", "d_export")
    files, _ = generate_policy_files(list(map(ProjectAsset, names)), external, is_closed=True)
    write_missing_policy_files(tmp_path, files)
    policy = read_policy(tmp_path / "policy.toml").policy
    new = ("vendor/new", "marts/acme/new", "marts/new", "new")
    assert [policy.find_entry(f"{NORTH}/{name}").data_class for name in new] == ["outgoing"] * 2 + [
        "internal"
    ] * 2


@pytest.mark.parametrize(
    ("entries", "others", "expected"),
    [
        ({"*/vendor/a": EXPORT}, ["vendor/new", "marts/x"], ["new"]),
        ({"*/vendor/a": EXPORT, "*/vendor/b": EXPORT}, ["vendor/new", "vendor/newer"], ["new", "newer"]),
        ({"*/vendor/a": EXPORT, "*/vendor/new": "internal"}, [], []),
        ({"*/marts/a": EXPORT}, ["marts/x", "marts/y"], []),
        ({"*/a": EXPORT}, ["new"], []),
    ],
)
def test_linter_reports_undecided_assets_among_exports(tmp_path, entries, others, expected):
    names = [*(pattern.removeprefix("*/") for pattern in entries), *others]
    policy = write_policy(tmp_path, entries)
    write_manifest(tmp_path, names)
    assert lint(policy, "asset_unclassified") == expected
    problems = ProjectComparison(
        read_policy(policy), list(map(ProjectAsset, names)), (), NORTH
    ).find_problems()
    assert [problem["code"] for problem in problems] == ["asset_unclassified"] * len(expected)


@pytest.mark.parametrize(
    ("mask", "kind", "config", "is_reported"),
    [
        ('["email"]', "not_null", {}, True),
        ('["email"]', "not_null", {"severity": "WARN"}, False),
        ('["email"]', "unique", {}, False),
        ('["phone"]', "not_null", {}, False),
        ('{ email = "hidden" }', "not_null", {}, False),
        ('{ email = "hidden" }', "unique", {}, True),
    ],
)
def test_linter_reports_a_test_that_a_mask_fails(tmp_path, mask, kind, config, is_reported):
    test = {"resource_type": "test", "name": "check", "test_metadata": {"name": kind}, "config": config}
    write_manifest(tmp_path, ["a"], test | {"attached_node": "model.shop.a", "column_name": "EMAIL"})
    policy = write_policy(tmp_path, {"*/a": f"{EXPORT}\nmask = {mask}"})
    assert lint(policy, "dbt_test_masked") == ["a"] * is_reported


def test_review_reports_a_neighbor_that_has_a_reader_until_it_is_decided(tmp_path, monkeypatch):
    entries = {"*/vendor/a": f'{EXPORT}\nwithhold = ["amount"]'}
    review = ("policy", "review", "--policy", write_policy(tmp_path, entries))
    with run_study_harness() as harness:
        node = harness.member(NORTH)
        harness.create_coalition("home", [node], format_policy(entries), PERSONAL_RULE)
        write(node, "vendor/a")
        write(node, "vendor/new")
        write(node, "reader", ["vendor/new"])
        node.run_for_output(*review, "--yes")
        assert list(node.comity(*review, "--check", status=1)["unclassified"]) == [f"{NORTH}/vendor/new"]
        for options in (CommonOptions, SigningOptions):
            monkeypatch.setattr(options, "is_interactive", True)
        monkeypatch.setattr(typer, "prompt", lambda *_, **__: "internal")
        node.run_for_output(*review)
        assert not node.comity(*review, "--check")["unclassified"]


def test_review_leaves_a_unique_key_undecided_and_warns_before_publishing(tmp_path):
    entries = {"*/orders": "outgoing"}
    review = ("policy", "review", "--policy", write_policy(tmp_path, entries))
    write_manifest(tmp_path, ["orders"], materialized="incremental", unique_key="id")
    with run_study_harness() as harness:
        node = harness.member(NORTH)
        harness.create_coalition("home", [node], format_policy(entries), PERSONAL_RULE)
        with pytest.raises(comity.WriteRefused):
            write(node, "orders")
        (export,) = node.comity(*review, "--check", status=1)["undecided"]
        assert {column["name"]: column["decision"] for column in export["columns"]} == {
            "id": "undecided",
            "amount": "keep",
        }
        assert "dbt_not_enforceable" in node.run_for_output(*review, "--yes")
