"""A script that tests an operator's first day with the container image.

It sets up a node, adds a partner, pools a table, and backs up and restores the node. tests/deploy/test_image.py runs
this script as the image's user, with only the image's packages. Most commands run in this process to save startup time.
"""

from __future__ import annotations

import ast
import importlib
import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Generator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from command_line import run_comity

TIMEOUT_S = 120
AGENT_ONLY = "mcp_server"
"""`comity mcp` runs in an agent's environment, not in the node's."""
WHILE_RUNNING = """
node status
coalition list
coalition show --coalition study
coalition roots --coalition study --out roots.toml
policy lint comity/policy.toml --taxonomy comity/taxonomy.toml
policy test comity/policy.toml --coalition clinic.example
policy publish --coalition clinic.example
policy review --coalition clinic.example
key new op.pem
credential issue --coalition study --subject operator/1 --kind person --public op.pub.json --class data-steward \
    --out op.credential --publish
credential revoke op.credential --coalition study
worker issue etl --asset '**' --days 90 --out worker.env
worker revoke etl
offer visits.csv --cut
pool "SELECT ward, count(*) AS visits FROM visits GROUP BY ward" --out wards.csv --proof wards.proof
pool --describe visits --columns ward --out table1.csv
verify wards.proof --roots roots.toml
why visits
uses visits
waiting
decision list
release list
share
agent list
page
audit --coalition study --out report
verify report --roots roots.toml
audit-mode start '*/patients'
audit-mode report
preview start pr-12 --class data-steward
preview end pr-12 --yes
renew --check
node doctor
node backup comity.backup
"""
WHILE_STOPPED = """
node prune --older-than 365 --coalition study
key renew
"""


def import_node_dependencies() -> None:
    """Import every module that the node and its commands use, even lazily, to cover commands that aren't run here."""
    modules = set[str]()
    for file in (Path(__file__).parents[2] / "node").rglob("*.py"):
        for statement in ast.walk(ast.parse(file.read_bytes())) if file.stem != AGENT_ONLY else ():
            if isinstance(statement, ast.Import):
                modules.update(alias.name for alias in statement.names)
            elif isinstance(statement, ast.ImportFrom) and statement.module:
                modules.add(statement.module)
    for module in sorted(modules):
        if not module.endswith(AGENT_ONLY):
            importlib.import_module(module)


def run_commands(home: Path, lines: str) -> None:
    for line in lines.strip().splitlines():
        is_offline = line.startswith(("verify", "key new", "policy lint"))
        run_comity(*shlex.split(line), *(() if is_offline else ("--home", home)))


@contextmanager
def start_process(home: Path, command: list[str]) -> Generator[Any]:
    variables = os.environ | {"COMITY_HOME": str(home)}
    with subprocess.Popen(
        command, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


def create_study(inviter: Path, invitee: Path) -> None:
    def format_expect_options(home: Path) -> str:
        key = tomllib.loads((home / "card.toml").read_text())["organization_key"]["public"]
        return f"--expect-key {key} --automation data-steward"

    rows = (f"p{number},{'ab'[number % 2]},2026-01-02T10:00:00+01:00\n" for number in range(60))
    Path("visits.csv").write_text("patient_id,ward,admitted\n" + "".join(rows))
    for home in (inviter, invitee):
        run_commands(home, f"node status --until all --within {TIMEOUT_S}")
    command = (
        f"comity coalition invite --name study --table visits.csv --json {format_expect_options(invitee)}"
    )
    with start_process(inviter, command.split()) as invitation:
        code = json.loads(invitation.stdout.readline())["code"]
        with chdir(invitee.parent):
            run_commands(invitee, f"coalition join {code} {format_expect_options(inviter)}")
        invitation.communicate(timeout=TIMEOUT_S)
        assert invitation.returncode == 0
    for home in (inviter, invitee):
        run_commands(home, f"node status --until all --within {TIMEOUT_S}")


def run_probes(probes: list[str]) -> set[int]:
    return {
        subprocess.run(["/bin/sh", "-c", probe], timeout=TIMEOUT_S, check=False).returncode
        for probe in probes
    }


def set_listeners(config: Path, addresses: dict[str, str]) -> None:
    text = config.read_text()
    for table, address in addresses.items():
        text = re.sub(rf"(?ms)^\[{table}\]$.*?(?=^\[|\Z)", "", text) + f'[{table}]\nlisten = "{address}"\n'
    config.write_text(text)


def main(settings: dict[str, Any]) -> None:
    home = Path(os.environ["COMITY_HOME"])
    partner = Path("partner/home").absolute()
    run_commands(home, settings["init"].removeprefix("comity "))
    set_listeners(home / "node.toml", settings["listen"])
    run_commands(home, "config check")
    partner.parent.mkdir()
    with chdir(partner.parent):
        run_commands(partner, "init institute.example --closed --listen 127.0.0.1:0")
    with start_process(home, settings["start"]), start_process(partner, settings["start"]):
        import_node_dependencies()
        create_study(home, partner)
        assert run_probes(settings["probes"]) == {0}
        run_commands(partner, "offer visits.csv")
        run_commands(home, WHILE_RUNNING)
        assert "a,60" in Path("wards.csv").read_text().replace('"', "")
    assert 0 not in run_probes(settings["probes"])
    run_commands(home, WHILE_STOPPED)
    run_comity(
        "node", "restore", "comity.backup", "restored", "--organization-key", home / "keys/organization.pem"
    )


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
