"""A partner reads a shared data frame with its original index, labels, and types."""

import pandas as pd
import pytest

import comity
from frame_cases import FRAMES, STAYS, assert_same
from shared_study import shared_study


@pytest.mark.slow
def test_frames_arrive_unchanged(here, tmp_path):
    study = shared_study(here)
    for name in ("qcut", "ordered integers", "UUIDs", "groupby months", "pivot of two values"):
        study.release(FRAMES[name])
        assert_same(study.read(), FRAMES[name])
    study.release(STAYS.ward.value_counts())
    assert_same(study.read(), STAYS.ward.value_counts().to_frame())

    file = tmp_path / "table.pickle"
    own_store = comity.Asset(
        "released",
        save=lambda table: table.to_pickle(file),
        load=lambda: pd.read_pickle(file),  # noqa: S301
    )
    for name in ("cut", "describe", "pivot by integers"):
        study.release(FRAMES[name], own_store)
        assert_same(study.read(), FRAMES[name])
    study.release(FRAMES["groupby"], own_store)
    assert_same(study.read(), FRAMES["groupby"].reset_index())
