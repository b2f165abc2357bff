"""The short demo, in which a clinic releases data and an institute uses it, each with its own node and Dagster.

The script runs the commands that people at the two organizations would type, and fails if any check does not pass.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import time
from pathlib import Path
from typing import Any, Final

from pyarrow.parquet import read_table

from comity.node.dev.coalition_setup import find_free_ports
from comity.node.dev.processes import stop_processes, wait_until_node_ready
from comity.protocol.exchange.sealing import MAGIC
from demo_short.terminal import RUNNING, CommandFolder, print_progress, require, run_concurrently, run_demo

HERE: Final = Path(__file__).parent
WAIT_S: Final = 60
"""How long to wait for the institute's step to request approval, and then to finish after it is approved."""
MATERIALIZE_COMMAND: Final = "dagster asset materialize -f definitions.py --select"
ISSUE_COMMAND: Final = "comity credential issue --subject"
NEXT_STEPS: Final = """\
scripts/demo --keep DIR     Keep both projects, their node directories, and the proof in DIR
scripts/demo-audit DIR      Verify that proof and the audit report again, without a node
scripts/demo --pool         Run a pooled query across three clinics
scripts/demo --all          Run the full demo: four organizations, failures, an agent, and a rule change
docs/quickstart.md          Send your own table to a vendor in three commands"""


class Organization(CommandFolder):
    """A member of the coalition, with a Dagster project."""

    def __init__(self, place: Path, name: str) -> None:
        super().__init__(place / name, COMITY_COALITION="study")
        (self.path / "dagster").mkdir()
        shutil.copy(HERE / f"{name}.py", self.path / "definitions.py")


def create_coalitions(clinic: Organization, institute: Organization) -> None:
    """Create both node directories, a coalition that both organizations sign, and one for the clinic alone."""
    init = "comity node init --purpose survival_study"
    ports = find_free_ports(2)
    run_concurrently(
        {
            clinic: f"{init} --member clinic.example --listen 127.0.0.1:{ports[0]}",
            institute: f"{init} --member institute.example --listen 127.0.0.1:{ports[1]}",
        }
    )
    cards = "--card node/card.toml --card ../institute/node/card.toml"
    policy = "--taxonomy ../taxonomy.toml --policy ../policy.toml"
    clinic.run(f"comity coalition new --name study {cards} {policy} --out ../coalition.toml")
    internal_command = (
        "comity coalition new --name own --card node/card.toml --taxonomy ../taxonomy.toml --policy"
        " ../own.toml"
    )
    run_concurrently({institute: "comity coalition sign ../coalition.toml --yes", clinic: internal_command})
    run_concurrently(dict.fromkeys((clinic, institute), "comity coalition join ../coalition.toml"))
    clinic.run("comity coalition join coalition.toml")


def start_nodes(clinic: Organization, institute: Organization) -> None:
    """Start both nodes, and issue automation credentials for both Dagster projects."""
    # `--until-eof` stops each node when this program exits, whatever the reason.
    nodes = [
        member.start("comity node start --json --until-eof", speaks=True) for member in (clinic, institute)
    ]
    clinic.run("comity key new officer.pem")
    for node in nodes:
        wait_until_node_ready(node)
    clinic.run("comity node status --until all")
    automation = "automation/dagster --kind automation --node-key --class data-steward"
    run_concurrently(dict.fromkeys((clinic, institute), f"{ISSUE_COMMAND} {automation}"))
    clinic.run(f"{ISSUE_COMMAND} {automation} --coalition own")
    # Creating a backup also generates the secret that the clinic uses to seal data.
    clinic.run("comity node backup clinic.backup")


def materialize_and_share(clinic: Organization, institute: Organization) -> None:
    """Share and materialize the clinic's assets. One asset and one column are not exported."""
    print_progress(
        "The clinic runs its Dagster project. One line of code applies the policies to every asset:",
        "defs = govern(defs)",
    )
    shared = clinic.run_and_excerpt("comity share released", "released", "sex, days")
    print_progress(
        "The clinic shares a table with one command. No shared directory or bucket is needed:", shared
    )
    clinic.run(f"{MATERIALIZE_COMMAND} '*'")
    (copy,) = (file.read_bytes() for file in clinic.path.glob("node/shared/*/*/*"))
    require(copy.startswith(MAGIC) and b"PAR1" not in copy, "the file shared with the institute is encrypted")
    print_progress(
        'The policy sets `sealed = ["released"]`, so the node stores the table encrypted:',
        f"{copy[: len(MAGIC)]!r} ...",
    )
    why = "comity why patients --coalition own"
    intent = clinic.run_json(why)["intents"][0]["intent"]
    require(intent["votes"] == {"clinic.example": "execute"}, "only the clinic votes on patients")
    stored = b"".join(file.read_bytes() for file in institute.path.glob("node/store*"))
    require(b"/released" in stored and b"/patients" not in stored, "the institute has no record of patients")
    print_progress(
        "Only the clinic votes on its internal `patients` asset. The institute's node has no record of it:",
        clinic.run_and_excerpt(f"{why} --verbose", "quorum"),
    )


def add_upstream_column(clinic: Organization) -> None:
    """Add a column that no rule mentions to the clinic's source, and rerun the job. The column is not exported."""
    source = clinic.path / "patients.csv"
    log = clinic.path / "dagster.log"
    header, *rows = source.read_text().splitlines()
    source.write_text("\n".join([f"{header},diagnosis", *(f"{row},C34.1" for row in rows), ""]))
    clinic.run(f"{MATERIALIZE_COMMAND} '*'")
    stored = read_table(clinic.path / "data/patients.parquet").column_names
    require("diagnosis" in stored, "the clinic's internal table contains the diagnosis column")
    warnings = re.findall(r"Comity: .*diagnosis.*", log.read_text())
    require(warnings, "the run log mentions the diagnosis column")
    print_progress(
        "A `diagnosis` column is added upstream, and the same job runs again. The run log shows:",
        warnings[-1],
    )


def wait_for_approval_request(clinic: Organization) -> Any:
    """Wait until a step needs the clinic's approval, and return that requirement from `comity waiting`."""
    deadline = time.monotonic() + WAIT_S
    while True:
        rows = clinic.run_json("comity waiting")
        needs = [need for row in rows for need in row["needs"] if need["code"] == "approval"]
        if needs:
            return needs[0]
        require(time.monotonic() < deadline, f"the institute's step is waiting for an approval: {rows}")


def estimate_after_approval(clinic: Organization, institute: Organization) -> None:
    """Have the institute build `survival` from the shared table, after the clinic's officer approves the step."""
    # Dagster starts up while the clinic issues its officer's credential and inspects its own decision.
    run = institute.start(f"{MATERIALIZE_COMMAND} survival")
    officer = "officer/eve --kind person --public officer.pub.json --class data-protection-officer"
    clinic.run(f"{ISSUE_COMMAND} {officer} --action approve --asset '*/survival' --out officer --publish")
    (output,) = clinic.run_json("comity why released")["intents"][0]["intent"]["outputs"]
    require(
        (output["mode"], output["columns"]) == ("restrict", ["sex", "days"]),
        f"only sex and days are exported: {output}",
    )
    print_progress(
        "The institute receives `released` without `name` or `diagnosis`. The clinic can check why:",
        clinic.run_and_excerpt("comity why released", "quorum", "sex, days", "columns_listed"),
    )
    need = wait_for_approval_request(clinic)
    print_progress(
        "The institute builds `survival` from that table in Dagster. Its step waits for the clinic's approval:",
        clinic.run_and_excerpt("comity waiting", "officer", "comity approve"),
    )
    command = need["deed"].replace("KEY", "officer.pem").replace("CREDENTIAL", "officer")
    clinic.run(f"{command} --yes")
    require(run.process.wait(WAIT_S) == 0, "the step resumes after the approval")
    rows = read_table(institute.path / "data/survival.parquet").to_pylist()
    require(
        rows == [{"sex": "f", "days": 883}, {"sex": "m", "days": 306}],
        f"survival has the expected rows: {rows}",
    )
    print_progress(
        "The clinic's data protection officer approves with a personal key. The step resumes and writes:",
        f"{rows}",
    )
    received_columns = (institute.path / "columns.txt").read_text()
    require(
        received_columns == "sex days",
        f"the institute receives only sex and days (received: {received_columns})",
    )
    reader = "institute.example/automation/dagster"
    grants = {(row["who"], row["role"]) for row in clinic.run_json("comity uses released")["keys"]}
    require((f"spiffe://{reader}", "permit") in grants, "the institute received the key under a permit")
    (share,) = clinic.run_json("comity share")
    fetched = {row["member"]: row["fetched_generation"] for row in share["recipients"]}
    require(fetched == {"institute.example": 2}, f"the institute fetched version 2: {fetched}")
    keys = clinic.run_and_excerpt("comity uses released", "permit")
    fetches = clinic.run_and_excerpt("comity share", "fetched")
    print_progress(
        f"The step saw only the columns `{received_columns}`."
        " The clinic's node provided the table and its key, and recorded both:",
        f"{fetches}\n{keys}",
    )


def run_short_demo(place: Path) -> None:
    """Run the short demo in `place`, from two empty folders to a verified proof."""
    clinic = Organization(place, "clinic")
    institute = Organization(place, "institute")
    for name in ("taxonomy.toml", "policy.toml", "policy.cedar", "own.toml", "own.cedar"):
        shutil.copy(HERE / name, place)
    shutil.copy(HERE / "patients.csv", clinic.path)
    export = (place / "policy.toml").read_text().split("\n\n")[1]
    print_progress(
        "A clinic and an institute create a coalition. Both sign its policy, which allowlists the exported columns:",
        export,
    )
    create_coalitions(clinic, institute)
    print_progress(
        "Each organization starts its own node, and the nodes connect. The clinic also has an internal policy."
    )
    start_nodes(clinic, institute)
    materialize_and_share(clinic, institute)
    add_upstream_column(clinic)
    estimate_after_approval(clinic, institute)
    third_party = CommandFolder(place / "results")
    institute.run("comity lineage export survival --out ../results/survival.bundle")
    shutil.copy(institute.path / "node/roots.toml", third_party.path)
    report = clinic.run_and_excerpt(
        "comity audit --class released --out ../results/audit", "../results/audit"
    )
    print_progress(
        "An auditor asks the clinic for a report of all decisions about its released data:", report
    )
    stop_processes(RUNNING)
    verify_offline(third_party)


def verify_offline(stranger: CommandFolder) -> None:
    """Verify the lineage bundle and the audit report without a node."""
    command = "comity verify survival.bundle --roots roots.toml"
    proof = stranger.run_json(command)
    targets = [(target["asset"], target["outcome"]) for target in proof["targets"]]
    require(proof["level"] == "re-judged", "the bundle's votes are re-evaluated")
    require(targets == [("institute.example/survival", "promoted")], "the bundle proves survival")
    print_progress(
        "Both nodes are stopped. Using only two files, a third party verifies how `survival` was produced:",
        stranger.run_and_excerpt(f"{command} --verbose", "Level", "Verified", "institute.example/survival"),
    )
    command = "comity verify audit --roots roots.toml"
    report = stranger.run_json(command)
    require(report["level"] == "re-judged", "the report's votes are re-evaluated")
    require(report["complete"] and not report["missing"], "no records are missing from the report")
    print_progress(
        "The auditor verifies the clinic's report against the institute's roots file:",
        stranger.run_and_excerpt(command, "Signed by", "Rows", "Level"),
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/demo",
        description="A clinic shares data with an institute. Each has its own node and Dagster project.",
        epilog="--serve, --json, and --no-browser imply --all. For details, run `scripts/demo --help`.",
    )
    parser.add_argument(
        "--all", action="store_true", help="Run the full demo with four organizations instead."
    )
    return run_demo(parser, run_short_demo, NEXT_STEPS)


if __name__ == "__main__":
    sys.exit(main())
