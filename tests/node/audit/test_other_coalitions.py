"""Tests that `comity audit` points the operator to other coalitions' deliveries, and keeps them out of the report."""

import json
import shlex

import pytest

from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from shared_study import create_shared_study
from study_coalitions import INSTITUTE, build_policy_toml, run_study_harness


def read_statement(folder):
    return json.loads((folder / "statement.json").read_text())


@pytest.mark.slow
def test_printed_command_generates_the_report_with_the_deliveries():
    with run_study_harness() as harness:
        study = create_shared_study(harness)
        directory = harness.directory
        north = study.north
        out = directory / "Ann's $report"
        study.release()
        study.read()
        harness.create_coalition("home", [north], build_policy_toml({"*/own": "plain"}, ("care",)))
        north.stop()
        audit = ("audit", "--coalition", "home")
        options = (
            "--since",
            "2020-01-01",
            "--template",
            "gdpr-30",
            "--asset",
            "**",
            "--outcome",
            "copied",
            "--names",
        )
        output = north.run_for_output(*audit, *options, "--out", out)
        (command,) = (shlex.split(line) for line in output.splitlines() if line.startswith("  comity audit"))
        other = run_comity(*command[1:], "--json").json
        assert (other["totals"], other["other_coalitions"]) == ({"copied": 1}, [])
        assert read_statement(directory / other["folder"])["question"] == read_statement(out)["question"]

        (entry,) = north.comity(*audit, "--out", directory / "json")["other_coalitions"]
        assert (entry["name"], entry["deliveries"]) == ("study", 1)
        contents = b"".join(path.read_bytes() for path in out.rglob("*") if path.is_file())
        assert [text for text in ("study", entry["coalition"], INSTITUTE) if text.encode() in contents] == []
        assert "These totals cover one coalition" in (out / "report.html").read_text()
        # The institute is in only one coalition.
        assert (
            study.institute.comity("audit", "--until", "2020-01-01", "--out", directory / "one")["uncovered"]
            == other["uncovered"]
        )
        assert (
            north.comity(*audit, "--until", "2020-01-01", "--out", directory / "old")["other_coalitions"]
            == []
        )

        NodeDirectory(north.home).store.write_bytes(b"damaged" * 1_000)
        (entry,) = north.comity(*audit, "--out", directory / "damaged")["other_coalitions"]
        assert (entry["deliveries"], bool(entry["problem"])) == (None, True)
