"""Tests that failures at a partner affect only the steps that read its asset, and that definitions still load."""

from __future__ import annotations

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import govern, partner_assets
from comity.node.client import CheckRequest
from dagster_runs import get_step_failure
from sealed_study import RELEASED, UNSEALED_POLICY, build_marked_table
from shared_study import create_shared_study
from study_coalitions import EAST, NORTH, SOUTH, wait_until_truthy

pytestmark = pytest.mark.slow_file


def load_uncached(study):
    (study.institute.home / "partner-assets.json").unlink(missing_ok=True)
    return partner_assets(study.institute.home)


def run_project(study):
    """Run the reader's project, check that its unrelated asset succeeds, and return why the other one failed."""

    @dg.asset(ins={"rows": dg.AssetIn([NORTH, "released"])})
    def pooled(rows: pd.DataFrame) -> pd.DataFrame:
        return rows

    @dg.asset
    def payroll() -> pd.DataFrame:
        return build_marked_table()

    home = study.institute.home
    project = dg.Definitions(assets=[*load_uncached(study), pooled, payroll])
    definitions = govern(project, home=home, code_root=home, wait_max_s=3.0)
    dg.Definitions.validate_loadable(definitions)
    result = definitions.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False)
    assert result.is_node_success("payroll")
    return get_step_failure(result, "pooled")[0]


def wait_until_unavailable(study):
    return wait_until_truthy(lambda: load_uncached(study)[0].metadata.get("comity/unavailable"))


@pytest.mark.quick
def test_failed_check_at_partner_fails_only_dependent_step(study_harness):
    study = create_shared_study(study_harness)
    study.north.bridge.record_check(CheckRequest("released", study.release(), "positive", passed=False))
    assert "observation_failed" in wait_until_unavailable(study)
    assert "positive" in run_project(study)
    assert study.institute.bridge.list_partner_assets() == []


def test_invalidation_at_partner_fails_only_dependent_step(study_harness):
    study = create_shared_study(study_harness)
    study.north.comity("invalidate", study.release(), "--check", "wrong")
    assert wait_until_unavailable(study)
    assert "quarantine" in run_project(study)


def test_stopped_share_is_reported_before_a_step_fails(study_harness, caplog):
    study = create_shared_study(study_harness)
    study.release()
    wait_until_truthy(lambda: f"{RELEASED} is shared with you" in study.institute.run_for_output("share"))
    study.north.comity("share", "released", "--stop")
    assert "stopped sharing" in wait_until_unavailable(study)
    assert "stopped sharing" in caplog.text
    assert f"{RELEASED} is no longer shared with you" in study.institute.run_for_output("share")
    assert "does not share" in run_project(study)


def test_never_listed_partner_asset_gets_placeholder(study_harness, caplog):
    assert "materialize the asset in a governed step" in run_project(create_shared_study(study_harness))
    assert f"placeholder for {RELEASED}" in caplog.text


def test_placeholder_is_replaced_by_asset_merged_later(tmp_path):
    reader = dg.asset(name="pooled", ins={"rows": dg.AssetIn([NORTH, "released"])})(lambda rows: rows)
    governed = govern(dg.Definitions(assets=[reader]), home=tmp_path, code_root=tmp_path)
    later = dg.AssetSpec([NORTH, "released"], description="merged later")
    merged = dg.Definitions.merge(governed, dg.Definitions(assets=[later]))
    assert merged.resolve_asset_graph().get(later.key).description == "merged later"


def test_partner_outage_and_dismissal_fail_only_dependent_step(study_harness):
    others = [study_harness.member(SOUTH), study_harness.member(EAST)]
    study = create_shared_study(study_harness, UNSEALED_POLICY, "", *others)
    draft = study_harness.directory / "next.toml"
    study.release()
    load_uncached(study)
    study.north.stop()
    assert "deferred" in run_project(study)

    study.institute.comity("coalition", "dismiss", NORTH, "--out", draft)
    for member in (study.north, *others):
        member.comity("coalition", "sign", draft)
    for member in (study.institute, *others):
        member.comity("coalition", "join", draft)
    for member in (study.institute, *others):
        study_harness.wait_until_connected(member, "study")
    assert "no longer a member" in wait_until_unavailable(study)
    assert f"{NORTH} to rejoin the coalition" in run_project(study)
