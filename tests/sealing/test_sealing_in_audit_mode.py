"""Tests that a wildcard doesn't put a sealed asset in audit mode, where it would be stored unencrypted."""

import shlex

import pytest

from script_clinic import run_source_step
from sealed_study import build_marked_table, create_sealed_study, find_unencrypted_files
from study_coalitions import run_study_harness

pytestmark = pytest.mark.slow


@pytest.fixture
def study_harness():
    with run_study_harness() as harness:
        yield harness


def test_wildcard_skips_a_sealed_asset_until_the_printed_command_names_it(study_harness):
    study = create_sealed_study(study_harness)
    north = study.north

    def write_patients(number):
        run_source_step("patients", build_marked_table(number), **study.build_step_options(north))
        return find_unencrypted_files(north.home / "data")

    assert not write_patients(1)
    output = north.run_for_output("audit-mode", "start", "*/**")
    assert not write_patients(2)

    north.comity(*shlex.split(output.rpartition("comity ")[2]))
    assert write_patients(3)
