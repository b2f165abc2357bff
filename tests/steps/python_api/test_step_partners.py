"""Tests `comity.step` at a clinic that has its own policy and also shares a coalition with an institute."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
import pytest

import comity
from script_clinic import NAMES, read_all_files, run_copy_step, run_source_step
from study_coalitions import NORTH, NOTHING_PERSONAL, create_clinic_and_institute, run_study_harness

pytestmark = pytest.mark.slow

RELEASED = f"{NORTH}/released"


def test_partner_reads_asset_published_by_script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with run_study_harness() as harness:
        north, institute = create_clinic_and_institute(harness, study_rules=NOTHING_PERSONAL)
        north_options = {
            "home": north.home,
            "store": comity.Files("north", exchange="shared", publish=["released"]),
        }
        institute_options = {"home": institute.home, "store": comity.Files("institute", exchange="shared")}
        run_source_step(
            "secret_patients", pd.DataFrame({"secret_name": NAMES, "days": [3, 0, 8]}), **north_options
        )
        (version,) = run_copy_step("secret_patients", "released", **north_options).versions
        assert version.columns_withheld == ("secret_name",)
        assert (
            north.get_latest_version("released", "home")["digest"]
            == north.get_latest_version("released", "study")["digest"]
        )
        assert not any(
            b"secret_patients" in data or NAMES[0].encode() in data
            for data in read_all_files("shared").values()
        )

        assert run_copy_step(RELEASED, "pooled", **institute_options).versions[0].columns == ("days",)
        lineage = institute.reader().get_lineage("pooled")["actuations"]
        assert RELEASED in {version["asset"] for version in lineage}
        file_asset = comity.Asset(RELEASED, file=f"shared/{RELEASED}.parquet")
        assert run_copy_step(file_asset, "pooled", **institute_options).versions[0].rows == 3

        with pytest.raises(comity.StepRefused):
            run_source_step(RELEASED, **institute_options)
        with pytest.raises(comity.ReadRefused, match="exchange"):
            run_copy_step(RELEASED, "pooled", home=institute.home)
        pd.DataFrame({"days": [1]}).to_parquet(Path(file_asset.file))
        for output in ("pooled", "free"):
            with pytest.raises(comity.StepRefused):
                run_copy_step(RELEASED, output, **institute_options)
