"""Tests that special categories of personal data are classified in a new policy and withheld in a review."""

import pytest

from comity.libraries.export_detection import ProjectAsset
from comity.node.client.column_schemas import ColumnShape
from comity.node.coalition.column_proposals import propose_column_decisions
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_policy_files, write_missing_policy_files
from comity.node.coalition.protections import get_column_classes

COMMON = """
    diagnosis primary_diagnosis DiagnosisCode icd10_code HIV_STATUS hivStatus is_pregnant has_disability health_status
    ethnicity race_ethnicity race Religion customer_religion sexual_orientation gender_identity political_party
"""
RARE = """
    diagnosis_1 ICD_10_CM hiv_test_result patient_race ethnic_background religión trade_union_member allergies
    mental_health_status sexualorientation Konfession
"""
SUSPECTED = """
    dx_code has_diabetes smoker hivstatus diagnosis_date religion_id self_reported_race patient_condition faith
    is_latino pregnancy_week cancer_stage
"""
HARMLESS = """
    health_check_status service_health_status race_id race_date horse_race trace_type archive_status region condition
    weather_condition page_orientation union_type credit_union third_party party_size is_disabled diagnostic_level
    treatment_group
"""


def list_classified(folder, names, project_columns):
    tables = [ProjectAsset("facts", columns=tuple(project_columns))]
    write_missing_policy_files(folder, generate_policy_files(tables, (), is_closed=True)[0])
    entry = read_policy(folder / "policy.toml").policy.find_entry("shop.example/exports/vendor")
    return [name for name in names if get_column_classes(entry, name)]


def test_new_policy_classifies_common_names_before_any_table_has_them(tmp_path):
    assert list_classified(tmp_path, (COMMON + HARMLESS).split(), ["plan"]) == COMMON.split()


def test_new_policy_classifies_the_variants_in_a_project(tmp_path):
    names = [name for name in (COMMON + RARE).split() if name.isascii()]
    assert list_classified(tmp_path, names + HARMLESS.split(), names + HARMLESS.split()) == names


@pytest.mark.parametrize("kind", ["text", "boolean", "whole"])
def test_review_withholds_special_categories_of_any_type(kind):
    shapes = [
        ColumnShape(name, kind, 500, 2, digits=1) for name in (COMMON + RARE + SUSPECTED + HARMLESS).split()
    ]
    proposals = propose_column_decisions("shop/vendor", shapes, ())
    assert [
        name for name, proposal in proposals.items() if proposal.decision != "withhold"
    ] == HARMLESS.split()
