"""Tests the advice for assets that read a shared export whose policy entry allows a personal column."""

from __future__ import annotations

import re

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import partner_assets
from comity.node.coalition.initial_policy import PERSONAL_RULE, generate_shared_policy_files
from dagster_runs import get_step_failure, materialize
from sealed_study import build_marked_table
from shared_study import create_shared_study
from study_coalitions import NORTH

pytestmark = pytest.mark.slow_file

POLICY = generate_shared_policy_files(
    "study", ["*/released"], "study", is_closed=True, keep=["days"], keep_personal=["name"]
)["policy.toml"]


def extract_entry(message):
    assert "coalition study withholds name" in message
    return re.search(r"\n\[\[assets\]\].*?\n\n", message, re.DOTALL)[0]


@pytest.mark.parametrize("own_class", ["outgoing", "internal"])
def test_suggested_entries_allow_the_column_in_an_upload_and_a_derived_table(
    study_harness, tmp_path, own_class
):
    study = create_shared_study(study_harness, POLICY, PERSONAL_RULE)
    uploads = []
    own_entry = '\n[[assets]]\npattern = "*/{}"\ndata_class = "{}"\n'
    study_harness.create_coalition(
        "clinic", [study.north], POLICY + own_entry.format("upload", own_class), PERSONAL_RULE
    )
    study_harness.create_coalition(
        "lab",
        [study.institute],
        POLICY.partition("\n[[assets]]")[0] + own_entry.format("derived", "internal"),
        PERSONAL_RULE,
    )

    @dg.asset
    def released() -> pd.DataFrame:
        return build_marked_table()

    @dg.asset
    def upload(released: pd.DataFrame) -> None:
        uploads.extend(released.columns)

    @dg.asset(ins={"rows": dg.AssetIn([NORTH, "released"])})
    def derived(rows: pd.DataFrame) -> pd.DataFrame:
        return rows.assign(weeks=rows.days // 7)

    def derive():
        assets = [*partner_assets(study.institute.home), derived]
        resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(tmp_path))}
        return materialize(study.institute, *assets, resources=resources, wait_max_s=20.0)

    upload_refusal, _ = get_step_failure(
        materialize(study.north, released, upload, wait_max_s=20.0), "upload"
    )
    table_refusal, _ = get_step_failure(derive(), "derived")
    assert not uploads
    assert not (tmp_path / "derived").exists()
    policy = POLICY + extract_entry(upload_refusal) + extract_entry(table_refusal)
    study_harness.change_policy("study", [study.north, study.institute], policy, PERSONAL_RULE)
    assert materialize(study.north, released, upload, wait_max_s=20.0).success
    assert derive().success
    columns = sorted(pd.read_pickle(tmp_path / "derived"))  # noqa: S301
    assert (sorted(uploads), columns) == (["days", "name"], ["days", "name", "weeks"])
