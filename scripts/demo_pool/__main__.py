"""The pooled query demo, in which an institute queries three clinics, combines the responses, and proves the result.

All data is synthetic. The script runs the commands that people at the four organizations would type, and fails if any
check does not pass.
"""

from __future__ import annotations

import argparse
import csv
import math
import shutil
import sys
from pathlib import Path
from typing import Final

import duckdb
from msgspec.structs import replace

from comity.node.cli.terminal.errors import DEFERRED
from comity.node.client import pool_client
from comity.protocol.pooling.files import decode_pooled_proof
from demo_pool.study import WARDS_SQL, Study
from demo_short.terminal import CommandFolder, print_progress, require, run_concurrently, run_demo

OFFICER: Final = "data-protection-officer"
OFFER_COMMAND: Final = "comity offer visits.csv --cut"
POOL_COMMAND: Final = f'comity pool "{WARDS_SQL}"'
EXACT_WARDS: Final = 2
NEXT_STEPS: Final = """\
scripts/demo --pool --keep DIR   Keep the tables, node directories, and proof in DIR
docs/pool.md                     Run your own pooled query"""


def run_and_format(folder: CommandFolder, command: str, *claims: str, status: int = 0) -> str:
    """Run a command, check that its output contains each of `claims`, and return both as a terminal transcript."""
    output = folder.run(command, status).strip()
    for expected in claims:
        require(expected in output, f"the output of `{command}` contains {expected!r}:\n{output}")
    return f"{folder.path.name}$ {command}\n{output}"


def offer_tables(study: Study) -> None:
    north, south, west = study.clinics
    north.write_visits("visits.csv", 2_000, burns=30)
    south.write_visits("visits.csv", 1_200, burns=3, sexes=("F", "M"))
    west.write_visits("visits.csv", 1_600, burns=12)
    print_progress(
        "Each clinic offers its table for pooled queries. The rows never leave the clinic:",
        run_and_format(north, OFFER_COMMAND),
    )
    print_progress(
        "South's table does not match the table definition:",
        run_and_format(south, OFFER_COMMAND, "--value", status=1),
    )
    offers = {
        south: f"{OFFER_COMMAND} --value sex:F=female --value sex:M=male",
        west: f"{OFFER_COMMAND} --approval {OFFICER}",
    }
    run_concurrently(offers)
    print_progress(
        "South maps its values to the expected ones. West requires an officer to approve each response:",
        "\n".join(f"{clinic.path.name}$ {command}" for clinic, command in offers.items()),
    )
    west.run("comity key new officer.pem")
    person = f"--subject officer/eve --kind person --public officer.pub.json --class {OFFICER}"
    west.run(f"comity credential issue {person} --action approve --out officer --publish --coalition study")
    study.wait_for_offers()


def run_pooled_queries(study: Study) -> None:
    institute, north, south, west = study.members
    print_progress(
        "The institute runs a query. One response is awaiting approval, so there is no result yet:",
        run_and_format(institute, POOL_COMMAND, south.name, west.name, status=DEFERRED),
    )
    (question,) = pool_client.list_queries(west.create_client("operator"), 1)
    require(question.state == "waits", "West's response is awaiting approval")
    release_options = f"{question.answer_asset} --key officer.pem --credential officer --coalition study"
    print_progress(
        "West's officer reviews the response:",
        run_and_format(west, f"comity release show {release_options}", "burns"),
    )
    print_progress(
        "The officer approves it:",
        run_and_format(west, f"comity release approve {release_options} --to {institute.name} --yes"),
    )
    print_progress(
        "The institute runs the query again. Two of the counts are reported as ranges:",
        run_and_format(institute, f"{POOL_COMMAND} --out wards.csv --proof wards.proof", "42", "46"),
    )
    require_correct_result(study)
    south_output = run_and_format(south, f"comity offer --show {question.question[:16]}", "burns")
    (entry,) = pool_client.list_queries(south.create_client("operator"), 1, question.question)
    require(entry.state == "left", "South's response was sent")
    require(any("burns" in group for group, _, _ in entry.withheld), "South withholds the small group")
    print_progress(
        "South has only three burn patients, so it withholds that group. It also withholds a second ward,"
        " so that the three cannot be inferred from its total:",
        south_output,
    )
    describe = f"comity pool --describe visits --by sex --columns age,days --sites {north.name},{south.name}"
    print_progress(
        "A single command produces a table of baseline characteristics (Table 1):",
        run_and_format(institute, describe, "mean (SD)"),
    )


def require_correct_result(study: Study) -> None:
    """Check the pooled result against the same query on all clinics' rows, which no single member could run."""
    visits = duckdb.read_csv([str(clinic.path / "visits.csv") for clinic in study.clinics])
    rows = csv.DictReader((study.institute.path / "wards.csv").read_text().splitlines())
    pooled = {row["ward"]: row for row in rows}
    require(
        sum(row["exact"] == "true" for row in pooled.values()) == EXACT_WARDS, "two wards have exact results"
    )
    burns = pooled["burns"]
    require((burns["patients_low"], burns["patients_high"]) == ("42", "46"), "burns has 42 to 46 patients")
    for ward, patients, days in visits.query("visits", WARDS_SQL).fetchall():
        row = pooled[ward]
        require(
            int(row["patients_low"]) <= patients <= int(row["patients_high"]),
            f"{ward} has {patients} patients",
        )
        if row["exact"] == "true":
            require(math.isclose(float(row["days"]), days), f"{ward} has a mean stay of {days} days")


def verify_proof_offline(study: Study, reviewer: CommandFolder) -> None:
    for file in (study.roots, study.institute.path / "wards.proof"):
        shutil.copy(file, reviewer.path)
    study.stop()
    print_progress(
        "All nodes are stopped. Using only two files, a reviewer verifies the proof and recomputes the"
        " result:",
        run_and_format(reviewer, "comity verify wards.proof --roots roots.toml", "42", "46"),
    )
    proof = decode_pooled_proof((reviewer.path / "wards.proof").read_bytes())
    north = study.clinics[0].name
    response = proof.answers[north]
    changed = replace(response, content=response.content.replace(b'"30"', b'"40"'))
    require(changed != response, "North's response contains the count 30")
    (reviewer.path / "changed.proof").write_bytes(
        replace(proof, answers=proof.answers | {north: changed}).to_bytes()
    )
    print_progress(
        "Someone changes North's patient count from 30 to 40. The modified proof fails verification:",
        run_and_format(reviewer, "comity verify changed.proof --roots roots.toml", north, status=1),
    )


def run_pool_demo(place: Path) -> None:
    """Run the pooled query demo in `place`, from four empty folders to a verified proof."""
    study = Study(place, ("north", "south", "west"))
    study.init_nodes()
    print_progress(
        "An institute and three clinics each create and start a node. Only the institute opens a port:",
        "\n".join(f"{member.path.name}$ {member.commands[0]}" for member in study.members),
    )
    study.start()
    print_progress(
        "A single invitation creates their coalition. Comity proposes a table definition based on synthetic"
        " sample data:",
        f"institute$ {study.create_coalition()}\neach clinic$ comity coalition join CODE",
    )
    offer_tables(study)
    study.wait_until_voting()
    run_pooled_queries(study)
    verify_proof_offline(study, CommandFolder(place / "reviewer"))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="scripts/demo")
    parser.add_argument("--pool", action="store_true", help="Run a pooled query across three clinics.")
    sys.exit(run_demo(parser, run_pool_demo, NEXT_STEPS))
