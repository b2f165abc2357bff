"""Tests the warnings about an export's stored data as a project goes from audit mode to a stricter policy."""

import runpy
import sys

import pytest

from command_line import run_comity
from study_coalitions import NORTH, build_policy_toml, run_study_harness

PROJECT = """
import dagster as dg
import pandas as pd
from comity.dagster_bridge import govern

@dg.asset
def export():
    return pd.DataFrame({{"ward": ["a", "b"], "days": [1, 2], "name": ["zq-a", "zq-b"]}})

resources = {{"io_manager": dg.FilesystemIOManager(base_dir={folder!r})}}
defs = govern(dg.Definitions([export], resources=resources), home={home!r}, purpose="study")
"""


def build_policy(entry):
    return build_policy_toml({"*/export": f"outgoing\n{entry}", "*/**": "internal"})


@pytest.mark.slow
def test_export_has_a_warning_whenever_it_stores_a_withheld_column(tmp_path, monkeypatch):
    def materialize():
        defs = runpy.run_path(str(file))["defs"]
        assert defs.resolve_implicit_global_asset_job_def().execute_in_process().success

    def list_warning_codes():
        (export,) = node.reader().list_exports().exports
        policy = harness.write_policy_files("review", build_policy('keep = ["days"]')) / "policy.toml"
        review = run_comity(
            "policy", "review", "--check", "--policy", policy, "--home", node.home, status=None
        )
        assert all(warning["message"] in review.output for warning in export.warnings)
        return [warning["code"] for warning in export.warnings]

    # Importing the definitions changes both of these, so have them restored.
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(sys.modules, "warned_export", None)
    with run_study_harness() as harness:
        node = harness.member(NORTH)
        file = tmp_path / "warned_export.py"
        file.write_text(PROJECT.format(folder=str(tmp_path / "data"), home=str(node.home)))
        harness.create_coalition("home", [node], build_policy('keep = ["ward", "days"]\nwithhold = ["name"]'))
        node.comity("audit-mode", "start", "export")
        materialize()
        node.comity("audit-mode", "end", "export")
        assert list_warning_codes() == ["no_record"]
        node.comity("inspect", "export", "--file", file, status=1)
        assert list_warning_codes() == ["inspection_failed", "no_record"]
        assert node.comity("why", "export")["inspection"]["columns"] == ["name"]

        materialize()
        node.comity("inspect", "export", "--file", file)
        assert list_warning_codes() == []
        harness.change_policy("home", [node], build_policy('keep = ["days"]\nwithhold = ["name", "ward"]'))
        assert list_warning_codes() == ["stricter_rules"]
