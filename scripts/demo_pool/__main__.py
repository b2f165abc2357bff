"""An institute asks three clinics one question, pools their answers, and proves the result. All data are made up.

This program types the commands that people of the four would type, and fails if a claim does not hold.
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
from demo_pool.study import WARDS, Study
from demo_short.terminal import Folder, each_runs, perform, require, say

OFFICER: Final = "data-protection-officer"
OFFER: Final = "comity offer visits.csv --cut"
POOL: Final = f'comity pool "{WARDS}"'
EXACT_WARDS: Final = 2
NEXT: Final = """\
scripts/demo --pool --keep DIR   Keep the tables, node directories, and proof in DIR
docs/pool.md                     Run your own pooled query"""


def shown(folder: Folder, command: str, *claims: str, status: int = 0) -> str:
    """A command with its answer, which has to contain each claim."""
    answer = folder.run(command, status).strip()
    for claim in claims:
        require(claim in answer, f"the output of `{command}` contains {claim!r}:\n{answer}")
    return f"{folder.path.name}$ {command}\n{answer}"


def offer(study: Study) -> None:
    north, south, west = study.clinics
    north.write_visits("visits.csv", 2_000, burns=30)
    south.write_visits("visits.csv", 1_200, burns=3, sexes=("F", "M"))
    west.write_visits("visits.csv", 1_600, burns=12)
    say(
        "Each clinic offers its table for pooled queries. The rows never leave the clinic:",
        shown(north, OFFER),
    )
    say("South's table does not match the table definition:", shown(south, OFFER, "--value", status=1))
    offers = {
        south: f"{OFFER} --value sex:F=female --value sex:M=male",
        west: f"{OFFER} --approval {OFFICER}",
    }
    each_runs(offers)
    say(
        "South maps its values to the expected ones. West requires an officer to approve each response:",
        "\n".join(f"{clinic.path.name}$ {command}" for clinic, command in offers.items()),
    )
    west.run("comity key new officer.pem")
    person = f"--subject officer/eve --kind person --public officer.pub.json --class {OFFICER}"
    west.run(f"comity credential issue {person} --action approve --out officer --publish --coalition study")
    study.await_offers()


def ask(study: Study) -> None:
    institute, north, south, west = study.members
    say(
        "The institute runs a query. One response is awaiting approval, so there is no result yet:",
        shown(institute, POOL, south.name, west.name, status=DEFERRED),
    )
    (question,) = pool_client.list_queries(west.client("operator"), 1)
    require(question.state == "waits", "West's response is awaiting approval")
    answer = f"{question.answer_asset} --key officer.pem --credential officer --coalition study"
    say("West's officer reviews the response:", shown(west, f"comity release show {answer}", "burns"))
    say(
        "The officer approves it:",
        shown(west, f"comity release approve {answer} --to {institute.name} --yes"),
    )
    say(
        "The institute runs the query again. Two of the counts are reported as ranges:",
        shown(institute, f"{POOL} --out wards.csv --proof wards.proof", "42", "46"),
    )
    require_right(study)
    left = shown(south, f"comity offer --show {question.question[:16]}", "burns")
    (entry,) = pool_client.list_queries(south.client("operator"), 1, question.question)
    require(entry.state == "left", "South's response was sent")
    require(any("burns" in group for group, _, _ in entry.withheld), "South withholds the small group")
    say(
        "South has only three burn patients, so it withholds that group. It also withholds a second ward,"
        " so that the three cannot be inferred from its total:",
        left,
    )
    describe = f"comity pool --describe visits --by sex --columns age,days --sites {north.name},{south.name}"
    say(
        "A single command produces a table of baseline characteristics (Table 1):",
        shown(institute, describe, "mean (SD)"),
    )


def require_right(study: Study) -> None:
    """Compare the result with the same query on all rows, which no member could run."""
    visits = duckdb.read_csv([str(clinic.path / "visits.csv") for clinic in study.clinics])
    rows = csv.DictReader((study.institute.path / "wards.csv").read_text().splitlines())
    pooled = {row["ward"]: row for row in rows}
    require(
        sum(row["exact"] == "true" for row in pooled.values()) == EXACT_WARDS, "two wards have exact results"
    )
    burns = pooled["burns"]
    require((burns["patients_low"], burns["patients_high"]) == ("42", "46"), "burns has 42 to 46 patients")
    for ward, patients, days in visits.query("visits", WARDS).fetchall():
        row = pooled[ward]
        require(
            int(row["patients_low"]) <= patients <= int(row["patients_high"]),
            f"{ward} has {patients} patients",
        )
        if row["exact"] == "true":
            require(math.isclose(float(row["days"]), days), f"{ward} has a mean stay of {days} days")


def verify(study: Study, reviewer: Folder) -> None:
    for file in (study.roots, study.institute.path / "wards.proof"):
        shutil.copy(file, reviewer.path)
    study.stop()
    say(
        "All nodes are stopped. Using only two files, a reviewer verifies the proof and recomputes the"
        " result:",
        shown(reviewer, "comity verify wards.proof --roots roots.toml", "42", "46"),
    )
    proof, north = decode_pooled_proof((reviewer.path / "wards.proof").read_bytes()), study.clinics[0].name
    answer = proof.answers[north]
    changed = replace(answer, content=answer.content.replace(b'"30"', b'"40"'))
    require(changed != answer, "North's response contains the count 30")
    (reviewer.path / "changed.proof").write_bytes(
        replace(proof, answers=proof.answers | {north: changed}).to_bytes()
    )
    say(
        "Someone changes North's patient count from 30 to 40. The modified proof fails verification:",
        shown(reviewer, "comity verify changed.proof --roots roots.toml", north, status=1),
    )


def tell(place: Path) -> None:
    """The story, from four empty folders to the proof."""
    study = Study(place, ("north", "south", "west"))
    study.init()
    say(
        "An institute and three clinics each create and start a node. Only the institute opens a port:",
        "\n".join(f"{member.path.name}$ {member.commands[0]}" for member in study.members),
    )
    study.start()
    say(
        "A single invitation creates their coalition. Comity proposes a table definition based on synthetic"
        " sample data:",
        f"institute$ {study.invite()}\neach clinic$ comity coalition join CODE",
    )
    offer(study)
    study.await_votes()
    ask(study)
    verify(study, Folder(place / "reviewer"))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="scripts/demo")
    parser.add_argument("--pool", action="store_true", help="Run a pooled query across three clinics.")
    sys.exit(perform(parser, tell, NEXT))
