"""Tests the walkthrough in `docs/share-data.md` with real nodes, starting from two empty node directories."""

from __future__ import annotations

import json
import re
import shlex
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
from ports import find_free_ports
from transcripts import _parse_console_block

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/share-data.md").read_text()
EXPORT = """\
import pandas as pd
import comity

with comity.step(outputs=["partner_export"]) as step:
    step.write("partner_export", pd.DataFrame({"name": ["Ada", "Bo"], "ward": ["n", "n"], "days": [3, 8]}))
"""


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_nine_documented_commands_lead_to_verified_read(monkeypatch):
    invite, join, share = _parse_console_block(re.search(r"```console\n(.*?)```", PAGE, re.DOTALL)[1])
    dagster_code, script_code = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[:2]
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
        run_script("clinic", EXPORT)
        run_script("institute", script_code)
        assert len(typed) == 9
        assert pd.read_parquet(directory / "institute/data/survival.parquet").to_dict("list") == {
            "ward": ["n"],
            "days": [5.5],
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
        assert list(result.output_for_node("survival").days) == [5.5]
