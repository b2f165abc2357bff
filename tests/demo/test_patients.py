"""Tests the demo's patient data and the reference model fits that the pipeline's result is compared with."""

from __future__ import annotations

import math

import pytest

from demo_main.patients import (
    NORTH_INSTITUTIONS,
    SOUTH_INSTITUTIONS,
    STUDY_COLUMNS,
    compute_expected_release,
    compute_max_difference,
    fit_survival_models,
    load_all_patients,
    select_clinic_patients,
)

pytestmark = pytest.mark.slow


def test_every_patient_belongs_to_exactly_one_clinic() -> None:
    patients = load_all_patients()
    north = select_clinic_patients(patients, NORTH_INSTITUTIONS)
    south = select_clinic_patients(patients, SOUTH_INSTITUTIONS)
    assert (len(patients), len(north), len(south)) == (228, 93, 135)
    assert sorted([*north.index, *south.index]) == sorted(patients.index)


def test_released_data_has_expected_columns_and_row_counts() -> None:
    patients = load_all_patients()
    rows = compute_expected_release(patients)
    assert tuple(rows.columns) == STUDY_COLUMNS
    assert len(rows) == 217
    assert len(compute_expected_release(select_clinic_patients(patients, NORTH_INSTITUTIONS))) == 86
    assert len(compute_expected_release(select_clinic_patients(patients, SOUTH_INSTITUTIONS))) == 131


def test_fits_depend_on_row_values_but_not_row_order() -> None:
    rows = compute_expected_release(load_all_patients())
    fits = fit_survival_models(rows)
    assert compute_max_difference(fits, fit_survival_models(rows.sample(frac=1, random_state=7))) < 1e-9
    changed = rows.copy()
    changed.loc[changed.index[0], "sex"] = 3 - changed["sex"].iloc[0]
    assert compute_max_difference(fits, fit_survival_models(changed)) > 1e-3
    assert compute_max_difference(fits, {}) == math.inf


def test_estimates_match_published_values() -> None:
    """Women live longer (hazard ratio about 0.55), a worse performance status shortens life."""
    fits = fit_survival_models(compute_expected_release(load_all_patients()))
    assert math.exp(fits["coefficient", "sex", 0.0]) == pytest.approx(0.55, abs=0.02)
    assert fits["coefficient", "ph.ecog", 0.0] > 0
