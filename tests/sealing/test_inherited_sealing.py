"""Tests that derived tables stay sealed under wildcard entries, printed fixes, and audit mode."""

import re

import pytest

import comity
from comity.node.client import OutputSpec
from script_clinic import run_copy_step, run_source_step
from sealed_study import (
    ASSETS,
    RELEASED,
    SEALED_POLICY,
    build_marked_table,
    create_sealed_study,
    find_unencrypted_files,
)
from study_coalitions import INSTITUTE, NORTH, back_up_node, build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow

PERSONAL_RULE = """
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""


@pytest.fixture
def study_harness():
    with run_study_harness() as harness:
        yield harness


def build_sealed_policy(**entries):
    return 'sealed = ["health"]\n' + build_policy_toml({f"*/{k}": v for k, v in entries.items()} | ASSETS)


def list_unsealed_tables(lines):
    return {line.split()[0] for line in lines if "no longer seal" in line}


def test_only_an_exact_entry_unseals_a_derived_table(study_harness):
    study = create_sealed_study(study_harness, build_sealed_policy(public="open"))
    options = study.build_step_options(study.north)
    run_source_step("patients", build_marked_table(), **options)
    run_copy_step("patients", "copy", **options)
    run_copy_step("copy", "second_copy", **options)
    run_copy_step("copy", "public", **options)
    # A wildcard doesn't put the derived tables in audit mode, in which they couldn't be sealed.
    study.north.comity("audit-mode", "start", "*/**")
    run_copy_step("copy", "second_copy", **options)
    assert find_unencrypted_files(study.north.home / "data") == [
        str(study.north.home / "data/public.parquet")
    ]


def test_output_inherits_sealing_from_an_earlier_output_of_its_step(study_harness):
    north = create_sealed_study(study_harness).north
    outputs = [OutputSpec("patients"), OutputSpec("copy", reads=["patients"]), OutputSpec("other", reads=[])]
    assert set(north.step(outputs).sealed) == {f"{NORTH}/patients", f"{NORTH}/copy"}


def test_key_seal_encrypts_existing_derived_tables(study_harness):
    study = create_sealed_study(study_harness, build_policy_toml(ASSETS))
    options = study.build_step_options(study.north)
    run_source_step("patients", build_marked_table(), **options)
    run_copy_step("patients", "copy", **options)
    run_copy_step("copy", "second_copy", **options)
    study_harness.change_policy("study", [study.north, study.institute], SEALED_POLICY)
    study.north.comity("key", "seal", study.north.home / "data")
    assert not find_unencrypted_files(study.north.home / "data")


def test_proposer_and_signer_are_told_about_each_table_that_would_be_unsealed(study_harness):
    study = create_sealed_study(study_harness)
    back_up_node(study.institute)
    study.release()
    options = study.build_step_options(study.institute)
    run_copy_step(RELEASED, "summary", **options)
    run_copy_step("summary", "chart", **options)
    study.institute.step("unwritten", "summary")
    assert not find_unencrypted_files(study.institute.home / "data")

    site = study_harness.write_policy_files("study", build_sealed_policy(summary="open"))
    publish = ("policy", "publish", "--coalition", "study")
    refusal = study.institute.run_for_output(*publish, "--policy", site / "policy.toml", "--yes", status=2)
    expected = {f"{INSTITUTE}/{name}" for name in ("summary", "chart")}
    assert set(re.findall(r"(\S+) will lose a protection: Comity will no longer seal", refusal)) == expected

    study.institute.comity(*publish, site / "policy.toml", "--out", site / "next.toml", "--accept-loss")
    assert (
        list_unsealed_tables(
            study.north.comity("coalition", "sign", site / "next.toml", "--accept-loss")["consequences"]
        )
        == expected
    )


def test_printed_entry_keeps_a_derived_table_sealed(study_harness):
    entry = (
        'outgoing/cards\nkeep = ["days"]\nkeep_personal = ["name"]\ncolumn_classes = { personal = ["name"] }'
    )
    top = 'closed = ["outgoing"]\nsealed = ["outgoing/cards"]\n'
    policy = top + build_policy_toml({"*/released": entry})
    study = create_sealed_study(study_harness, policy, PERSONAL_RULE)
    back_up_node(study.institute)
    study.release()
    options = study.build_step_options(study.institute)
    with pytest.raises(comity.StepError) as raised:
        run_copy_step(RELEASED, "summary", **options)

    (printed,) = re.findall(r"\[\[assets\]\]\n.*?\n\n", str(raised.value), re.DOTALL)
    study_harness.change_policy("study", [study.institute, study.north], policy + printed, PERSONAL_RULE)
    run_copy_step(RELEASED, "summary", **options)
    assert (study.institute.home / "data/summary.parquet").exists()
    assert not find_unencrypted_files(study.institute.home / "data")


def test_doctor_reports_plaintext_from_audit_mode_until_the_next_write_deletes_it(study_harness):
    study = create_sealed_study(study_harness)
    north = study.north

    def write_patients(number):
        run_source_step("patients", build_marked_table(number), **study.build_step_options(north))

    def is_reported():
        return any(
            "unencrypted" in row["sentence"] for row in north.reader().get_stored_data_status()["problems"]
        )

    write_patients(1)
    write_patients(2)
    north.comity("audit-mode", "start", "patients")
    write_patients(3)
    assert is_reported()
    north.comity("audit-mode", "end", "patients")
    assert is_reported()

    write_patients(4)
    assert not find_unencrypted_files(north.home / "data")
    assert not is_reported()
    assert len(list((north.home / "data/.versions").glob("*.comity"))) == 1


def test_sealing_by_ones_own_policy_reaches_a_table_that_only_a_coalition_governs(study_harness):
    study = create_sealed_study(study_harness, build_policy_toml({"*/patients": "open", "*/**": "open"}))
    own_policy = 'sealed = ["health"]\n' + build_policy_toml({"*/patients": "health"})
    study_harness.create_coalition("home", [study.north], own_policy)
    options = study.build_step_options(study.north)
    run_source_step("patients", build_marked_table(), **options)
    run_copy_step("patients", "copy", **options)
    assert not find_unencrypted_files(study.north.home / "data")
