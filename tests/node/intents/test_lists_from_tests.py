"""Tests that a project's own tests can't replace a production filter list, whichever runner they use."""

import subprocess
import sys
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client import OutputSpec
from comity.node.client.suspected_tests import ALLOW_TEST_LISTS_VARIABLE, detect_test_sign
from export_shop import VENDOR, build_export_policy, open_export_shop, read_sent_rows
from in_process_nodes import build_clean_environment
from script_clinic import read_all_files

pytestmark = pytest.mark.slow_file

OPT_OUTS = comity.Asset("opt_outs", subject="id")
FIXTURE = pd.DataFrame({"id": ["8", "made-up"]})
DEFINITIONS = """
import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern

@dg.asset(metadata={"comity/subject": "id"})
def opt_outs() -> pd.DataFrame:
    return pd.DataFrame({"id": ["8", "9"]})

resources = {"io_manager": GovernedFilesIOManager(base="data")}
defs = govern(dg.Definitions([opt_outs], resources=resources, executor=dg.in_process_executor))
"""
UNITTEST = """
import unittest

from comity.node.client.suspected_tests import detect_test_sign

class Case(unittest.TestCase):
    def test_sign(self):
        print(repr(detect_test_sign()))

print(repr(detect_test_sign()))
unittest.main()
"""


@pytest.fixture
def shop():
    with open_export_shop() as opened:
        yield opened


@pytest.fixture
def listed_shop(shop, monkeypatch):
    """A shop whose customer 9 has opted out, in a test that hasn't opted in."""
    shop.start(f'{VENDOR}\nwithout_listed = {{ id = "opt_outs" }}')
    shop.record(OPT_OUTS, pd.DataFrame({"id": ["9"]}))
    monkeypatch.delenv(ALLOW_TEST_LISTS_VARIABLE)
    return shop


def hide_pytest(monkeypatch):
    monkeypatch.delenv("PYTEST_VERSION")
    monkeypatch.delenv("PYTEST_CURRENT_TEST")


def list_sent_ids(shop):
    shop.export()
    return read_sent_rows()["id"]


def materialize_list(shop, instance=None):
    @dg.asset(metadata={"comity/subject": "id"})
    def opt_outs() -> pd.DataFrame:
        Path("has_run").touch()
        return pd.DataFrame({"id": ["8", "9"]})

    definitions = dg.Definitions([opt_outs], resources={"io_manager": GovernedFilesIOManager(base="data")})
    job = govern(definitions, home=shop.node.home).resolve_implicit_global_asset_job_def()
    return job.execute_in_process(instance=instance, raise_on_error=False).success


@pytest.mark.quick
def test_step_under_pytest_writes_anything_but_a_list(listed_shop):
    files = read_all_files()
    with pytest.raises(comity.StepRefused, match=ALLOW_TEST_LISTS_VARIABLE) as refusal:
        listed_shop.record(OPT_OUTS, FIXTURE)
    assert [cause.code for cause in refusal.value.causes] == ["list_unusable"]
    assert read_all_files() == files

    listed_shop.record("notes", FIXTURE)
    assert list_sent_ids(listed_shop) == ["007", "8"]


def test_consent_list_is_protected_too(shop, monkeypatch):
    shop.start(f'{VENDOR}\nonly_listed = {{ id = "opt_outs" }}')
    monkeypatch.delenv(ALLOW_TEST_LISTS_VARIABLE)
    with pytest.raises(comity.StepRefused, match=ALLOW_TEST_LISTS_VARIABLE):
        shop.record(OPT_OUTS, FIXTURE)


def test_fixture_from_before_the_filter_is_not_used_as_the_list(shop, monkeypatch):
    shop.start(VENDOR)
    with monkeypatch.context() as patch:
        patch.delenv(ALLOW_TEST_LISTS_VARIABLE)
        shop.record(OPT_OUTS, FIXTURE)
    policy = build_export_policy(f'{VENDOR}\nwithout_listed = {{ id = "opt_outs" }}')
    shop.harness.change_policy("home", [shop.node], policy)
    assert shop.list_refusal_codes() == ["input_without_lineage"]
    shop.record(OPT_OUTS, pd.DataFrame({"id": ["8", "9"]}))
    assert list_sent_ids(shop) == ["007"]


def test_export_under_pytest_does_not_import_a_list(listed_shop):
    FIXTURE.to_csv("fixture.csv", index=False)
    options = ("--list", "opt_outs=fixture.csv", "--id-column", "id")
    assert listed_shop.list_refusal_codes(*options) == ["list_unusable"]
    assert list_sent_ids(listed_shop) == ["007", "8"]


def test_adoption_in_a_subprocess_of_a_test_does_not_record_a_list(listed_shop):
    Path("definitions.py").write_text(DEFINITIONS)
    pd.DataFrame({"id": ["8", "9"]}).to_parquet("data/opt_outs.parquet")
    command = [sys.executable, "-m", "comity.node.cli", "adopt", "opt_outs", "-f", "definitions.py"]
    variables = build_clean_environment(COMITY_HOME=str(listed_shop.node.home))
    result = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert ALLOW_TEST_LISTS_VARIABLE in result.stdout + result.stderr
    assert listed_shop.node.get_latest_version("opt_outs")["generation"] == 1


@pytest.mark.parametrize("remedy", ["instance", "variable"])
def test_ephemeral_dagster_instance_does_not_write_a_list(listed_shop, monkeypatch, remedy):
    hide_pytest(monkeypatch)
    assert not materialize_list(listed_shop)
    assert not Path("has_run").exists()

    if remedy == "variable":
        monkeypatch.setenv(ALLOW_TEST_LISTS_VARIABLE, "1")
        assert materialize_list(listed_shop)
    else:
        with dg.instance_for_test() as instance:
            assert materialize_list(listed_shop, instance)
    assert list_sent_ids(listed_shop) == ["007"]


def test_persistent_dagster_instance_under_pytest_does_not_write_a_list(listed_shop):
    with dg.instance_for_test() as instance:
        assert not materialize_list(listed_shop, instance)
    assert not Path("has_run").exists()


def test_preview_and_audit_mode_are_not_refused(listed_shop):
    node = listed_shop.node
    outputs = [OutputSpec("opt_outs", columns=["id"], reversible=True)]
    assert node.step(outputs, test_sign="pytest").outcome == "refuse"
    node.comity("preview", "start", "pr-1", "--class", "data-steward")
    assert node.step(outputs, test_sign="pytest", credential="preview/pr-1").outcome == "execute"
    node.comity("audit-mode", "start", "*/opt_outs")
    assert node.step(outputs, test_sign="pytest").in_audit_mode


def test_sign_is_not_part_of_the_intent(listed_shop):
    node = listed_shop.node
    first, second = (node.step("notes", run="same", test_sign=sign) for sign in ("", "pytest"))
    assert first.intent == second.intent != ""


def test_unittest_is_detected_only_while_it_runs_tests(monkeypatch):
    monkeypatch.delenv(ALLOW_TEST_LISTS_VARIABLE)
    hide_pytest(monkeypatch)
    assert detect_test_sign() == ""
    output = subprocess.check_output([sys.executable, "-c", UNITTEST], text=True)
    assert output.split() == ["''", "'unittest'"]
