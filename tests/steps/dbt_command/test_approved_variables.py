"""Tests that Dagster refuses an approved dbt model that depends on the environment, and that audit mode predicts it."""

import shutil

import pytest
from dagster_dbt.core import resource

from dbt_shop import select
from study_coalitions import APPROVED, DEFERRED, build_asset_rule, create_approver

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

MODEL = "select '{{ env_var('REGION') }}' as region"


def list_predicted_refusals(shop):
    entries = shop.node.comity("audit-mode", "report")["observations"]
    return [
        (entry["asset"].partition("/")[2], entry["code"]) for entry in entries if entry["outcome"] == "refuse"
    ]


def test_approved_model_is_refused_until_it_reads_a_dbt_variable(shop, monkeypatch):
    monkeypatch.setenv("REGION", "north")
    shop.start(build_asset_rule("approved", DEFERRED, APPROVED))
    for folder in ("models", "seeds"):
        shutil.rmtree(shop.folder / folder)
    approve = create_approver(shop.node, "home")

    def approve_and_build(query):
        shop.write(approved=query)
        command = "build", "--vars", "{REGION: north}"
        assert not shop.materialize(*command, wait_max_s=0).success
        (waiting,) = shop.node.comity("waiting")
        approve(waiting["intent"])
        return shop.materialize(*command).success

    assert not approve_and_build(MODEL)
    assert shop.query("show tables") == []
    assert approve_and_build(MODEL.replace("env_var", "var").replace("'REGION'", "'REGION', ''"))
    assert shop.query("from approved") == [("north",)]


def test_audit_mode_predicts_the_refusal_of_only_the_approved_model(shop, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    monkeypatch.setenv("REGION", "north")
    shop.start(build_asset_rule("approved", DEFERRED, APPROVED))
    shop.write(staged=MODEL, approved=select("staged"))
    shop.write("macros", require_comity="{% macro require_comity() %}{% endmacro %}")
    shop.node.comity("audit-mode", "start", "*/**")

    assert shop.materialize().success

    assert list_predicted_refusals(shop) == [("approved", "restriction_not_enforceable")]
