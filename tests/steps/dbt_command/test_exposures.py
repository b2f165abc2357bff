"""Tests that an external exposure is reported even if it was added after the policy was written."""

import json
import time

import pytest

from command_line import run_comity
from dbt_shop import MASKED, select
from study_coalitions import build_policy_toml
from waiting import PollTimer

CLOSED = 'closed = ["outgoing"]\n'
RULES = '@id("all") permit(principal, action, resource);'
EXPOSURE = {"name": "sync", "type": "application", "owner": {"name": "Marketing"}}


@pytest.mark.slow
@pytest.mark.parametrize("is_closed", [True, False])
def test_build_and_review_report_an_exposure_until_it_is_removed(shop, is_closed):
    entries = {
        "*/repeat_buyers": f'{MASKED}\nwithhold = ["name", "orders", "phone"]',
        "*/decided": "internal",
        "*/**": "internal",
    }
    policy_file = shop.folder / "policy.toml"
    policy_file.write_text(CLOSED * is_closed + build_policy_toml(entries))
    policy_file.with_suffix(".cedar").write_text(RULES)
    shop.start(policy=policy_file.read_text())
    shop.write(
        audience=select("customers"),
        decided=select("customers"),
        inlined=select("audience", materialized="ephemeral"),
    )
    exposure = EXPOSURE | {"depends_on": ["ref('inlined')", "ref('decided')"]}
    file = shop.folder / "models/later.yml"

    def list_unclassified(status):
        review = shop.node.comity("policy", "review", "--check", "--policy", policy_file, status=status)
        return [asset.partition("/")[2] for asset in review["unclassified"]]

    file.write_text(json.dumps({"exposures": [exposure]}))
    shop.dbt("build").expect(1, audience="error", decided="success")
    assert list_unclassified(1) == ["audience"]
    file.unlink()
    # The node compares the times of a report and of the next version in whole seconds.
    reported_at = int(time.time())
    timer = PollTimer(5)
    while int(time.time()) == reported_at:
        timer.pause()
    shop.dbt("build").expect(0)
    assert list_unclassified(0) == []


@pytest.mark.parametrize(
    ("is_closed", "entries", "kind", "column", "is_reported"),
    [
        (True, {"*/**": "internal"}, "application", "id", True),
        (True, {"*/**": "internal"}, "dashboard", "email", False),
        (True, {"*/other": "internal"}, "application", "id", True),
        (True, {"*/audience": "internal/unreviewed"}, "application", "id", True),
        (True, {"*/audience": "internal"}, "application", "email", False),
        (True, {"*/**": 'outgoing\nkeep = ["id"]'}, "application", "id", False),
        (False, {"*/**": "internal"}, "application", "id", True),
        (False, {"*/audience": "internal"}, "application", "email", True),
        (False, {"*/audience": "internal"}, "application", "id", False),
        (False, {"*/audience": "internal/exception"}, "application", "email", False),
    ],
)
def test_linter_reports_an_exposed_model_without_a_decision(
    tmp_path, is_closed, entries, kind, column, is_reported
):
    model = {"resource_type": "model", "name": "audience", "raw_code": f"select {column} from people"}
    source = {"resource_type": "source", "name": "people", "source_name": "crm"}
    exposure = EXPOSURE | {
        "type": kind,
        "depends_on": {"nodes": ["model.shop.audience", "source.shop.crm.people"]},
    }
    manifest = {
        "nodes": {"model.shop.audience": model},
        "sources": {"source.shop.crm.people": source},
        "exposures": {"exposure.shop.sync": exposure},
    }
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    (tmp_path / "policy.toml").write_text(CLOSED * is_closed + build_policy_toml(entries))
    (tmp_path / "policy.cedar").write_text(RULES)
    report = run_comity(
        "policy", "lint", tmp_path / "policy.toml", "--dbt", tmp_path / "manifest.json", "--json"
    ).json
    assert [warning["code"] for warning in report["names"]].count("asset_unclassified") == is_reported
