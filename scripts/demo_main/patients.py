"""The demo's data, which is the NCCTG lung cancer study from `lifelines`, split between two clinics.

The study (Loprinzi CL et al., Journal of Clinical Oncology 12(3):601-607, 1994) has 228 patients, along with the
institution that treated them. This module does not use Comity. The pipeline's result is compared with the models that
are fitted directly here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import pandas as pd

NORTH_INSTITUTIONS: Final = (1, 3, 5, 6, 7, 10, 33)
"""The institutions that make up Clinic North. The clinic also gets the one patient who has no institution."""
SOUTH_INSTITUTIONS: Final = (2, 4, 11, 12, 13, 15, 16, 21, 22, 26, 32)
GROUP_ROWS_MIN: Final = 5
STUDY_COLUMNS: Final = ("time", "status", "sex", "ph.ecog", "age_decade")
"""The columns that are listed for the study's purpose."""

Fits = dict[tuple[str, str, float], float]
"""Estimates, keyed by statistic, group or covariate, and time. The time is 0 for the Cox model's estimates."""


def load_all_patients() -> pd.DataFrame:
    """Load all patients of the lung cancer study, in their original order."""
    from lifelines.datasets import load_lung

    patients: pd.DataFrame = load_lung()
    return patients


def select_clinic_patients(patients: pd.DataFrame, institutions: tuple[int, ...]) -> pd.DataFrame:
    """Return the patients treated at `institutions`. Clinic North also gets the patient with no institution."""
    mask = patients["inst"].isin(institutions)
    if institutions == NORTH_INSTITUTIONS:
        mask |= patients["inst"].isna()
    return patients[mask]


def correct_follow_up_time(registry: Path) -> tuple[pd.DataFrame, str]:
    """Read a clinic's registry, and add one day to the follow-up time of a patient whose row is exported.

    Return the corrected rows and a description of the change.
    """
    rows = pd.read_csv(registry)
    sizes = rows.groupby("inst")["inst"].transform("size")
    row = int(rows.index[sizes >= GROUP_ROWS_MIN][0])
    before = int(rows["time"].iloc[row])
    rows.loc[row, "time"] = before + 1
    return rows, f"In row {row} of the clinic's registry, `time` changes from {before} to {before + 1}"


def compute_expected_release(patients: pd.DataFrame) -> pd.DataFrame:
    """Compute, without Comity, the rows and columns that the policy allows a clinic to export."""
    sizes = patients.groupby("inst")["inst"].transform("size")
    released = patients[sizes >= GROUP_ROWS_MIN]
    return released.assign(age_decade=released["age"] // 10 * 10)[list(STUDY_COLUMNS)]


def fit_survival_models(rows: pd.DataFrame) -> Fits:
    """Fit Kaplan-Meier curves by sex on all rows, and a Cox model on the rows without missing values."""
    from lifelines import CoxPHFitter, KaplanMeierFitter

    fits: Fits = {}
    for sex in sorted(rows["sex"].unique()):
        group = rows[rows["sex"] == sex]
        fitter = KaplanMeierFitter().fit(durations=group["time"], event_observed=group["status"])
        for time, value in fitter.survival_function_["KM_estimate"].items():
            fits["survival", f"sex={sex}", float(str(time))] = float(value)
    model = CoxPHFitter().fit(rows.dropna(), duration_col="time", event_col="status")
    for covariate in ("sex", "ph.ecog", "age_decade"):
        fits["coefficient", covariate, 0.0] = float(model.params_[covariate])
        fits["standard_error", covariate, 0.0] = float(model.standard_errors_[covariate])
    return fits


def extract_estimates(table: pd.DataFrame) -> Fits:
    """Extract the estimates from the `survival` table that the pipeline produced."""
    rows: Sequence[Mapping[Any, Any]] = table.to_dict(orient="records")
    return {(str(row["statistic"]), str(row["of"]), float(row["time"])): float(row["value"]) for row in rows}


def compute_max_difference(left: Fits, right: Fits) -> float:
    """Return the largest difference between two sets of estimates, or infinity if they are empty or keys differ."""
    if left.keys() != right.keys() or not left:
        return float("inf")
    return max(abs(left[key] - right[key]) for key in left)
