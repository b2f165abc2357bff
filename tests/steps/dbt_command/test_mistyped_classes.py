"""Tests that a misspelled or invalid `meta.comity` stops only the models that it should have protected."""

import json
import re

import pytest
from dagster_dbt.core import resource

from dbt_shop import select

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.parametrize("runner", ["command", "dagster"]),
]

MISTAKES = {
    "wrong_key": {"commity": {"data_class": "personal"}},
    "wrong_class": {"comity": {"data_class": "persnal"}},
    "inlined": {"Comity": {"data_class": "personal"}},
}
UNUSED = {"unused_class": {"comity": {"data_class": "commercial"}}}
REFUSED = {"wrong_key", "wrong_class", "reader"}


def write_project(shop, declarations):
    shop.write(**dict.fromkeys(declarations, select("customers")))
    shop.write(
        inlined=select("customers", materialized="ephemeral"),
        reader=select("inlined"),
        report=select("wrong_key"),
    )
    models = [
        {"name": name, "columns": [{"name": "email", "config": {"meta": meta}}]}
        for name, meta in declarations.items()
    ]
    (shop.folder / "models/more.yml").write_text(json.dumps({"models": models}))
    shop.write("macros", require_comity="{% macro require_comity() %}{% endmacro %}")


def test_models_are_refused_until_the_printed_edits_are_made(shop, runner):
    shop.start()
    write_project(shop, MISTAKES | UNUSED)

    assert not shop.build(runner)

    tables = {name for (name,) in shop.query("show tables")}
    assert tables == {"customers", "repeat_buyers", "unused_class"}
    assert shop.node.get_latest_version("unused_class")
    edits = re.findall(
        r"of model\.\w+\.(\w+) has.*?`meta: {comity: {data_class: (\w+)}}`", shop.read_messages()
    )
    assert dict(edits) == dict.fromkeys(MISTAKES, "personal")
    write_project(shop, {name: {"comity": {"data_class": value}} for name, value in edits})
    assert shop.build(runner)


def test_audit_mode_predicts_the_refusals(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    shop.start()
    write_project(shop, MISTAKES | UNUSED)
    shop.node.comity("audit-mode", "start", "*/**")

    assert shop.build(runner)

    entries = shop.node.comity("audit-mode", "report")["observations"]
    assert {entry["asset"].partition("/")[2] for entry in entries if entry["outcome"] == "refuse"} == REFUSED
