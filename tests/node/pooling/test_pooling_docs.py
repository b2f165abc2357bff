"""Tests that the examples in `docs/pool.md` and `docs/pool-reference.md` run as written."""

import csv
import re
import runpy
import shlex
from pathlib import Path

import pytest

import command_line
from pooling_study import build_visits_table, create_pooling_study, offer_table
from study_coalitions import build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow
DOCS = Path(__file__).parents[3] / "docs"


def read_code_blocks(page, language):
    return re.findall(rf"```{language}\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)


def run_script(page, member, monkeypatch):
    monkeypatch.setenv("COMITY_HOME", str(member.home))
    Path("script.py").write_text(read_code_blocks(page, "python")[-1])
    return runpy.run_path("script.py")


def test_doc_examples_produce_documented_output(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    terms, rule = read_code_blocks("pool-reference.md", "toml")
    home_policy = build_policy_toml({"*/withdrawals": "internal"}, more=rule)
    with run_study_harness() as harness:
        institute, north, south = create_pooling_study(
            harness, build_policy_toml({}, more=terms), home_policy
        )
        Path("withdrawals.csv").write_text("patient_id\nzq-cardiology-40\n")
        run_script("pool-reference.md", north, monkeypatch)
        without_options = ("--without", "admitted", "--without", "cost")
        offer_table(north, institute, "visits", build_visits_table(cardiology=41, icu=30), *without_options)
        offer_table(south, institute, "visits", build_visits_table(cardiology=20), *without_options)

        first, _, _, describe_block, proof_block = read_code_blocks("pool.md", "console")
        question, *table = first.splitlines()
        result = command_line.run_comity(
            *shlex.split(question)[2:], "--home", institute.home
        ).output.splitlines()
        assert [line.split() for line in result[:3]] == [line.split() for line in table]
        question, *table = describe_block.splitlines()
        command_line.run_comity(*shlex.split(question)[2:], "--home", institute.home)
        for line, csv_row in zip(
            table, csv.reader(Path("table1.csv").read_text().splitlines()[:-1]), strict=True
        ):
            cells = re.split("  +", line)[:-1]
            assert csv_row[: len(cells)] == cells
        pool_command, verify_command, verdict = proof_block.splitlines()
        pool_result = command_line.run_comity(*shlex.split(pool_command)[2:], "--home", institute.home).output
        arguments = shlex.split(verify_command.replace("FINGERPRINT", pool_result.split()[-1]))[2:]
        assert verdict in command_line.run_comity(*arguments).output
        assert "visits_low" in Path("visits-by-sex.csv").read_text()
        assert list(run_script("pool.md", institute, monkeypatch)["wards"].ward) == ["cardiology", "icu"]
