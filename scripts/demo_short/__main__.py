"""Two organizations, each with its own node and Dagster project: a clinic releases data, and an institute uses them.

This program types the commands that people of the two would type, and fails if a claim does not hold.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
from pathlib import Path
from typing import Final

from pyarrow.parquet import read_table

from comity.node.dev.founding import free_ports
from comity.node.dev.processes import end_processes, require_ready
from comity.protocol.exchange.sealing import MAGIC
from demo_short.terminal import RUNNING, Folder, each_runs, perform, require, say

HERE: Final = Path(__file__).parent
WAIT_S: Final = 60
"""Time for the institute's step to ask, and for the step to go on."""
MAKE: Final = "dagster asset materialize -f definitions.py --select"
ISSUE: Final = "comity credential issue --subject"
NEXT: Final = """\
scripts/demo --keep DIR     leaves both projects, their nodes' homes and the proof in DIR
scripts/demo-audit DIR      verifies that proof and the report again, without a node
scripts/demo --pool         asks three clinics one question, and pools their answers
scripts/demo --all          tells the whole story: four organizations, faults, an agent, a new rule
docs/quickstart.md          governs a Dagster project of your own, in ten minutes"""


class Organization(Folder):
    """A member of the coalition, with a Dagster project."""

    def __init__(self, place: Path, name: str) -> None:
        super().__init__(place / name, COMITY_COALITION="study")
        (self.path / "dagster").mkdir()
        shutil.copy(HERE / f"{name}.py", self.path / "definitions.py")


def found_coalition(clinic: Organization, institute: Organization) -> None:
    """Make a home for each node, a coalition whose policy both organizations sign, and one of the clinic alone."""
    init = "comity node init --purpose survival_study"
    ports = free_ports(2)
    each_runs(
        {
            clinic: f"{init} --member clinic.example --listen 127.0.0.1:{ports[0]}",
            institute: f"{init} --member institute.example --listen 127.0.0.1:{ports[1]}",
        }
    )
    cards = "--card node/card.toml --card ../institute/node/card.toml"
    policy = "--taxonomy ../taxonomy.toml --policy ../policy.toml"
    clinic.run(f"comity coalition new --name study {cards} {policy} --out ../coalition.toml")
    own = "comity coalition new --name own --card node/card.toml --taxonomy ../taxonomy.toml --policy ../own.toml"
    each_runs({institute: "comity coalition sign ../coalition.toml --yes", clinic: own})
    each_runs(dict.fromkeys((clinic, institute), "comity coalition join ../coalition.toml"))
    clinic.run("comity coalition join coalition.toml")


def start_nodes(clinic: Organization, institute: Organization) -> None:
    """Start both nodes, and give authority to both Dagster projects."""
    # A node ends with this program, however this program ends.
    nodes = [
        member.start("comity node start --json --until-eof", speaks=True) for member in (clinic, institute)
    ]
    clinic.run("comity key new officer.pem")
    for node in nodes:
        require_ready(node)
    clinic.run("comity node status --until all")
    automation = "automation/dagster --kind automation --node-key --class data-steward"
    each_runs(dict.fromkeys((clinic, institute), f"{ISSUE} {automation}"))
    clinic.run(f"{ISSUE} {automation} --coalition own")
    # The backup makes the secret under which the clinic seals.
    clinic.run("comity node backup clinic.backup")


def release(clinic: Organization, institute: Organization) -> None:
    """The clinic makes its assets. One asset and one column do not leave it."""
    say(
        "The clinic runs its Dagster project. One line puts all assets under the policies:",
        "defs = govern(defs)",
    )
    shared = clinic.ask("comity share released", "released is shared with institute.example", "Columns")
    say("One command shares a table. The two organizations have no folder and no bucket in common:", shared)
    clinic.run(f"{MAKE} '*'")
    (copy,) = (file.read_bytes() for file in clinic.path.glob("node/shared/*/*/*"))
    require(copy.startswith(MAGIC) and b"PAR1" not in copy, "the file for the institute is ciphertext")
    say(
        'The policy has the line `sealed = ["released"]`, so the node keeps the table as ciphertext:',
        f"{copy[: len(MAGIC)]!r} ...",
    )
    alone = clinic.ask("comity why patients --coalition own", "decided: execute")
    stored = b"".join(file.read_bytes() for file in institute.path.glob("node/store*"))
    require(b"/released" in stored and b"/patients" not in stored, "the institute has no record of patients")
    say("The clinic has decided on `patients` alone. The institute's node has no record of it:", alone)


def add_column(clinic: Organization) -> None:
    """The source gains a column that no rule knows. The same job runs again, and the column stays at the clinic."""
    source, log = clinic.path / "patients.csv", clinic.path / "dagster.log"
    header, *rows = source.read_text().splitlines()
    source.write_text("\n".join([f"{header},diagnosis", *(f"{row},C34.1" for row in rows), ""]))
    clinic.run(f"{MAKE} '*'")
    stored = read_table(clinic.path / "data/patients.parquet").column_names
    require("diagnosis" in stored, "the clinic's own table has the column diagnosis")
    warnings = re.findall(r"Comity: .*diagnosis.*", log.read_text())
    require(warnings, "the run names the column diagnosis")
    say("The source gains the column `diagnosis`, and the same job runs again. The run says:", warnings[-1])


def estimate(clinic: Organization, institute: Organization) -> None:
    """The institute uses the table, after the officer of the clinic has approved that."""
    # Dagster starts while the clinic gives authority to its officer, and looks at its own decision.
    run = institute.start(f"{MAKE} survival")
    officer = "officer/eve --kind person --public officer.pub.json --class data-protection-officer"
    clinic.run(f"{ISSUE} {officer} --action approve --asset '*/survival' --out officer --publish")
    why = clinic.ask(
        "comity why released", "decided: restrict", "restrict clinic.example/released", "because"
    )
    require("released: columns sex, days" in why, f"the export has sex and days alone:\n{why}")
    say("The institute gets `released` without `name` and `diagnosis`. Why?", why)
    needs = clinic.ask("comity waiting", "because", "needs an approval", "comity approve", within_s=WAIT_S)
    say(
        "The institute makes `survival` from the table, also in Dagster. Its step waits for the clinic:",
        needs,
    )
    command = needs.splitlines()[-1].replace("KEY", "officer.pem").replace("CREDENTIAL", "officer")
    clinic.run(f"{command} --yes")
    require(run.process.wait(WAIT_S) == 0, "the same step goes on after the approval")
    rows = read_table(institute.path / "data/survival.parquet").to_pylist()
    require(rows == [{"sex": "f", "days": 883}, {"sex": "m", "days": 306}], f"survival is right: {rows}")
    say("The clinic's officer approves with a key of their own. The same step goes on, and makes:", f"{rows}")
    seen = (institute.path / "columns.txt").read_text()
    require(seen == "sex days", f"the institute gets sex and days alone, and not {seen}")
    keys = clinic.ask("comity uses released", "institute.example/automation/dagster was given the keys")
    fetches = clinic.ask("comity share", "institute.example last fetched version 2")
    say(
        f"The step's table had only the columns `{seen}`. Table and key came from the clinic's node, on record:",
        f"{fetches}\n{keys}",
    )


def tell(place: Path) -> None:
    """The story, from two empty folders to the proof."""
    clinic, institute = Organization(place, "clinic"), Organization(place, "institute")
    for name in ("taxonomy.toml", "policy.toml", "policy.cedar", "own.toml", "own.cedar"):
        shutil.copy(HERE / name, place)
    shutil.copy(HERE / "patients.csv", clinic.path)
    export = (place / "policy.toml").read_text().split("\n\n")[1]
    say(
        "A clinic and an institute found a coalition. Both sign its policy, which lists what may leave:",
        export,
    )
    found_coalition(clinic, institute)
    say("Each starts its own node, and the nodes connect. The clinic also has rules of its own.")
    start_nodes(clinic, institute)
    release(clinic, institute)
    add_column(clinic)
    estimate(clinic, institute)
    stranger = Folder(place / "results")
    institute.run("comity lineage export survival --out ../results/survival.bundle")
    shutil.copy(institute.path / "node/roots.toml", stranger.path)
    report = clinic.ask(
        "comity audit --class released --out ../results/audit", "Wrote", "The node lacks none"
    )
    say("An auditor asks the clinic what was decided about the data that it released:", report)
    end_processes(RUNNING)
    proof = stranger.ask(
        "comity verify survival.bundle --roots roots.toml",
        *("Level: re-judged", "Verified:", "Target: committed version institute.example/survival"),
    )
    say("Both nodes have ended. A stranger verifies how `survival` was made, with two files alone:", proof)
    checked = stranger.ask(
        "comity verify audit --roots roots.toml", "Signed by", "Rows that follow", "Level: re-judged"
    )
    say("The auditor verifies the clinic's report, with the institute's roots:", checked)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/demo",
        description="A clinic releases data to an institute. Each has its own node and Dagster project.",
        epilog="--serve, --json and --no-browser imply --all. `scripts/demo --all --help` describes them.",
    )
    parser.add_argument(
        "--all", action="store_true", help="tell the whole story of four organizations instead"
    )
    return perform(parser, tell, NEXT)


if __name__ == "__main__":
    sys.exit(main())
