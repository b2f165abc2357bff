"""Tests the walkthrough in `docs/invite.md` and `docs/share-data.md`, starting from two empty node directories."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

from comity.node.node_dir.node_directory import NodeDirectory
from comity_process import DEVNULL, PIPE, ComityProcess
from in_process_nodes import build_clean_environment, create_short_temp_dir, read_node_card
from manual_sections import read_section
from ports import find_free_ports
from transcripts import _parse_console_block, iter_page_steps

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
INVITATION = read_section("invite.md", "Create a coalition with one partner")
PAGE = (ROOT / "docs/share-data.md").read_text()


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_nine_documented_commands_lead_to_verified_read(monkeypatch):
    *_, invite, join = iter_page_steps(INVITATION)
    share, _ = _parse_console_block(re.search(r"```console\n(.*?)```", PAGE, re.DOTALL)[1])
    export_code, script_code, dagster_code = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    typed = []
    with create_short_temp_dir() as directory, ExitStack() as stack:

        def build_environment(organization):
            return build_clean_environment(COMITY_HOME=str(directory / organization / "home"))

        def start(organization, command):
            typed.append(command)
            errors = DEVNULL if "node start" in command else PIPE
            process = ComityProcess(
                shlex.split(command)[1:],
                build_environment(organization),
                folder=directory / organization,
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=errors,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def wait_for_output(process):
            output, errors = process.communicate(timeout=90)
            assert process.returncode == 0, output + errors
            return output

        def run_script(organization, text):
            typed.append("python step.py")
            (directory / organization / "step.py").write_text(text)
            subprocess.run(
                [sys.executable, "step.py"],
                cwd=directory / organization,
                env=build_environment(organization),
                check=True,
            )

        def build_trust_options(other):
            key = read_node_card(NodeDirectory(directory / other / "home")).organization_key.value.hex()
            return f"--expect-key {key} --automation data-steward --json"

        for organization, address in (
            ("institute", f"127.0.0.1:{find_free_ports(1)[0]}"),
            ("clinic", "none"),
        ):
            (directory / organization).mkdir()
            wait_for_output(
                start(organization, f"comity init {organization}.example --address {address} --closed")
            )
            assert "is ready" in start(organization, "comity node start").stdout.readline()
        invite_process = start(invite.who, f"{invite.command} {build_trust_options('clinic')}")
        code = json.loads(invite_process.stdout.readline())["code"]
        wait_for_output(
            start(join.who, f"{join.command.replace('CODE', code)} {build_trust_options('institute')}")
        )
        wait_for_output(invite_process)
        share.assert_output_matches(wait_for_output(start(share.who, share.command)))
        shutil.copy(ROOT / "examples/partners/clinic/patients.csv", directory / "clinic")
        run_script("clinic", export_code)
        run_script("institute", script_code)
        assert len(typed) == 9
        assert pd.read_parquet(directory / "institute/data/survival.parquet").to_dict("list") == {
            "ward": ["north", "south"],
            "days": [380.5, 12.0],
        }

        monkeypatch.chdir(directory / "institute")
        monkeypatch.setenv("COMITY_HOME", str(directory / "institute/home"))
        file = Path("definitions.py").absolute()
        file.write_text(dagster_code)
        names = {"__file__": str(file), "__name__": "definitions"}
        exec(compile(dagster_code, file, "exec"), names)  # noqa: S102
        with dg.instance_for_test() as instance:
            result = (
                names["defs"].resolve_implicit_global_asset_job_def().execute_in_process(instance=instance)
            )
        assert list(result.output_for_node("survival").days) == [380.5, 12.0]
