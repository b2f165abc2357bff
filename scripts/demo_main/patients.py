"""The data: the NCCTG lung cancer study, as `lifelines` ships it, and how the demo gives it to two clinics.

Loprinzi CL et al., Journal of Clinical Oncology 12(3):601-607, 1994: 228 patients with the institution that
treated them. This module does not use Comity. The pipeline's result is compared with the direct fits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import pandas as pd

NORTH_INSTITUTIONS: Final = (1, 3, 5, 6, 7, 10, 33)
"""Institutions of Clinic North, which also treated the one patient without institution."""
SOUTH_INSTITUTIONS: Final = (2, 4, 11, 12, 13, 15, 16, 21, 22, 26, 32)
GROUP_ROWS_MIN: Final = 5
STUDY_COLUMNS: Final = ("time", "status", "sex", "ph.ecog", "age_decade")
"""The columns that the purpose of the study names."""

Fits = dict[tuple[str, str, float], float]
"""Estimates by statistic, group or covariate, and time (0 for the model's estimates)."""


def load_all_patients() -> pd.DataFrame:
    """All patients, in the order of the study."""
    from lifelines.datasets import load_lung

    patients: pd.DataFrame = load_lung()
    return patients


def select_clinic_patients(patients: pd.DataFrame, institutions: tuple[int, ...]) -> pd.DataFrame:
    """The patients whom a clinic has treated. Clinic North also has the patient without an institution."""
    mask = patients["inst"].isin(institutions)
    if institutions == NORTH_INSTITUTIONS:
        mask |= patients["inst"].isna()
    return patients[mask]


def correct_follow_up_time(registry: Path) -> tuple[pd.DataFrame, str]:
    """A clinic's registry with one follow-up a day longer, of a patient who is released, and the change in words."""
    rows = pd.read_csv(registry)
    sizes = rows.groupby("inst")["inst"].transform("size")
    row = int(rows.index[sizes >= GROUP_ROWS_MIN][0])
    before = int(rows["time"].iloc[row])
    rows.loc[row, "time"] = before + 1
    return rows, f"In row {row} of the clinic's registry, `time` changes from {before} to {before + 1}"


def compute_expected_release(patients: pd.DataFrame) -> pd.DataFrame:
    """The rows and columns that the policy lets out, found without Comity."""
    sizes = patients.groupby("inst")["inst"].transform("size")
    released = patients[sizes >= GROUP_ROWS_MIN]
    return released.assign(age_decade=released["age"] // 10 * 10)[list(STUDY_COLUMNS)]


def fit_survival_models(rows: pd.DataFrame) -> Fits:
    """Kaplan-Meier by sex on all rows, and a Cox model on those without missing values."""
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
    """The estimates in the table that the pipeline has made."""
    rows: Sequence[Mapping[Any, Any]] = table.to_dict(orient="records")
    return {(str(row["statistic"]), str(row["of"]), float(row["time"])): float(row["value"]) for row in rows}


def compute_max_difference(left: Fits, right: Fits) -> float:
    """The largest difference between two sets of estimates; infinite if they are not for the same things."""
    if left.keys() != right.keys() or not left:
        return float("inf")
    return max(abs(left[key] - right[key]) for key in left)
