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
    in_dagster, in_script = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[:2]
    typed = []
    with create_short_temp_dir() as place, ExitStack() as stack:

        def variables(who):
            return build_clean_environment(COMITY_HOME=str(place / who / "home"))

        def start(who, command):
            typed.append(command)
            errors = DEVNULL if "node start" in command else PIPE
            process = ComityProcess(
                shlex.split(command)[1:],
                variables(who),
                folder=place / who,
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=errors,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def ended(process):
            output, errors = process.communicate(timeout=90)
            assert process.returncode == 0, output + errors
            return output

        def script(who, text):
            typed.append("python step.py")
            (place / who / "step.py").write_text(text)
            subprocess.run([sys.executable, "step.py"], cwd=place / who, env=variables(who), check=True)

        def trusting(other):
            key = read_node_card(NodeDirectory(place / other / "home")).organization_key.value.hex()
            return f"--expect-key {key} --automation data-steward --json"

        for who, address in (("institute", f"127.0.0.1:{find_free_ports(1)[0]}"), ("clinic", "none")):
            (place / who).mkdir()
            ended(start(who, f"comity init {who}.example --address {address} --closed"))
            assert "is ready" in start(who, "comity node start").stdout.readline()
        inviting = start(invite.who, f"{invite.command} {trusting('clinic')}")
        code = json.loads(inviting.stdout.readline())["code"]
        ended(start(join.who, f"{join.command.replace('CODE', code)} {trusting('institute')}"))
        ended(inviting)
        share.require_shown(ended(start(share.who, share.command)))
        script("clinic", EXPORT)
        script("institute", in_script)
        assert len(typed) == 9
        assert pd.read_parquet(place / "institute/data/survival.parquet").to_dict("list") == {
            "ward": ["n"],
            "days": [5.5],
        }

        monkeypatch.chdir(place / "institute")
        monkeypatch.setenv("COMITY_HOME", str(place / "institute/home"))
        file = Path("definitions.py").absolute()
        file.write_text(in_dagster)
        names = {"__file__": str(file), "__name__": "definitions"}
        exec(compile(in_dagster, file, "exec"), names)  # noqa: S102
        with dg.instance_for_test() as instance:
            result = (
                names["defs"].resolve_implicit_global_asset_job_def().execute_in_process(instance=instance)
            )
        assert list(result.output_for_node("survival").days) == [5.5]
