"""Tests that a partner reads a shared data frame with its original index, labels, and types."""

from itertools import product

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import GovernedFilesIOManager
from comity.node.coalition.entry_settings import PERSONAL_RULE
from dagster_runs import get_step_failure, materialize
from frame_cases import FRAMES, STAYS, assert_frames_identical
from shared_study import create_shared_study
from study_coalitions import build_policy_toml


@pytest.mark.slow
def test_frames_arrive_unchanged(study_harness, tmp_path):
    study = create_shared_study(study_harness)
    for name in ("qcut", "ordered integers", "UUIDs", "groupby months", "pivot of two values"):
        study.release(FRAMES[name])
        assert_frames_identical(study.read(), FRAMES[name])
    study.release(STAYS.ward.value_counts())
    assert_frames_identical(study.read(), STAYS.ward.value_counts().to_frame())

    file = tmp_path / "table.pickle"
    own_store = comity.Asset(
        "released",
        save=lambda table: table.to_pickle(file),
        load=lambda: pd.read_pickle(file),  # noqa: S301
    )
    for name in ("cut", "describe", "pivot by integers"):
        study.release(FRAMES[name], own_store)
        assert_frames_identical(study.read(), FRAMES[name])
    study.release(FRAMES["groupby"], own_store)
    assert_frames_identical(study.read(), FRAMES["groupby"].reset_index())


@pytest.mark.slow
def test_dagster_shares_an_export_without_its_withheld_index_level(study_harness, tmp_path):
    entries = {"*/released": 'outgoing\nkeep = ["*"]', "*/**": "open"}
    study = create_shared_study(
        study_harness,
        build_policy_toml(entries, more='[column_classes]\npersonal = ["sex"]\n'),
        PERSONAL_RULE,
    )
    by_sex = STAYS.pivot_table("cost", ["sex", pd.qcut(STAYS.days, 2)], "year", observed=True)
    cases = [(by_sex, by_sex.droplevel("sex").rename_axis(columns=None)), (FRAMES["describe"],) * 2]
    managers = [
        GovernedFilesIOManager(base=str(tmp_path / "files")),
        dg.FilesystemIOManager(base_dir=str(tmp_path / "own")),
    ]
    for manager, (frame, expected) in product(managers, cases):
        released = dg.asset(name="released")(lambda: frame)  # noqa: B023
        result = materialize(study.north, released, wait_max_s=5.0, resources={"io_manager": manager})
        assert result.success, get_step_failure(result, "released")
        assert_frames_identical(study.read(), expected)
