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
from comity.protocol.pooling.files import read_proof
from demo_pool.study import WARDS, Study
from demo_short.terminal import Folder, each_runs, perform, require, say

OFFICER: Final = "data-protection-officer"
OFFER: Final = "comity offer visits.csv --cut"
POOL: Final = f'comity pool "{WARDS}"'
EXACT_WARDS: Final = 2
NEXT: Final = """\
scripts/demo --pool --keep DIR   leaves the tables, the nodes' homes and the proof in DIR
docs/pool.md                     asks a question of your own"""


def shown(folder: Folder, command: str, *claims: str, status: int = 0) -> str:
    """A command with its answer, which has to contain each claim."""
    answer = folder.run(command, status).strip()
    for claim in claims:
        require(claim in answer, f"`{command}` answers {claim!r}:\n{answer}")
    return f"{folder.path.name}$ {command}\n{answer}"


def offer(study: Study) -> None:
    north, south, west = study.clinics
    north.write_visits("visits.csv", 2_000, burns=30)
    south.write_visits("visits.csv", 1_200, burns=3, sexes=("F", "M"))
    west.write_visits("visits.csv", 1_600, burns=12)
    say("Each clinic offers its table. The rows stay in the clinic:", shown(north, OFFER))
    say("The table of south does not fit the terms:", shown(south, OFFER, "--value", status=1))
    offers = {
        south: f"{OFFER} --value sex:F=female --value sex:M=male",
        west: f"{OFFER} --approval {OFFICER}",
    }
    each_runs(offers)
    say(
        "South maps its values. West wants an officer to approve each answer:",
        "\n".join(f"{clinic.path.name}$ {command}" for clinic, command in offers.items()),
    )
    west.run("comity key new officer.pem")
    person = f"--subject officer/eve --kind person --public officer.pub.json --class {OFFICER}"
    west.run(f"comity credential issue {person} --action approve --out officer --publish --coalition study")
    study.await_offers()


def ask(study: Study) -> None:
    institute, north, south, west = study.members
    say(
        "The institute asks. One answer waits, so there is no table yet:",
        shown(institute, POOL, f"{south.name} has answered", f"{west.name} waits", status=DEFERRED),
    )
    (question,) = pool_client.questions(west.client("operator"), 1)
    answer = f"{question.answer_asset} --key officer.pem --credential officer --coalition study"
    say("The officer of west reads the answer:", shown(west, f"comity release show {answer}", "burns"))
    say(
        "The officer approves it:",
        shown(west, f"comity release approve {answer} --to {institute.name} --yes"),
    )
    say(
        "The institute asks again. Two counts are ranges:",
        shown(institute, f"{POOL} --out wards.csv --proof wards.proof", "42 to 46"),
    )
    require_right(study)
    left = shown(south, f"comity offer --show {question.question[:16]}", "burns")
    require("burns" not in left.partition("stay here")[0], "the small group stays at south")
    say(
        "South has only three patients with burns. One more ward stays, or its total would reveal them:", left
    )
    describe = f"comity pool --describe visits --by sex --columns age,days --sites {north.name},{south.name}"
    say("One command gives a Table 1:", shown(institute, describe, "mean (SD)"))


def require_right(study: Study) -> None:
    """Compare the result with the same query on all rows, which no member could run."""
    visits = duckdb.read_csv([str(clinic.path / "visits.csv") for clinic in study.clinics])
    rows = csv.DictReader((study.institute.path / "wards.csv").read_text().splitlines())
    pooled = {row["ward"]: row for row in rows}
    require(sum(row["exact"] == "true" for row in pooled.values()) == EXACT_WARDS, "two wards are exact")
    for ward, patients, days in visits.query("visits", WARDS).fetchall():
        row = pooled[ward]
        require(
            int(row["patients_low"]) <= patients <= int(row["patients_high"]),
            f"{ward} has {patients} patients",
        )
        if row["exact"] == "true":
            require(math.isclose(float(row["days"]), days), f"{ward} has a mean of {days} days")


def verify(study: Study, reviewer: Folder) -> None:
    for file in (study.roots, study.institute.path / "wards.proof"):
        shutil.copy(file, reviewer.path)
    study.stop()
    say(
        "All nodes have ended. A reviewer checks the proof and pools the answers again, with two files alone:",
        shown(reviewer, "comity verify wards.proof --roots roots.toml", "42 to 46"),
    )
    proof, north = read_proof((reviewer.path / "wards.proof").read_bytes()), study.clinics[0].name
    answer = proof.answers[north]
    changed = replace(answer, content=answer.content.replace(b'"30"', b'"40"'))
    require(changed != answer, "the answer of north has the count 30")
    (reviewer.path / "changed.proof").write_bytes(
        replace(proof, answers=proof.answers | {north: changed}).written()
    )
    say(
        "Somebody turns the 30 patients of north into 40. That proof fails:",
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
        "One invitation founds their coalition. Comity proposes the terms of the table from a made-up sample:",
        f"institute$ {study.invite()}\neach clinic$ comity coalition join CODE",
    )
    offer(study)
    study.await_votes()
    ask(study)
    verify(study, Folder(place / "reviewer"))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="scripts/demo")
    parser.add_argument("--pool", action="store_true", help="ask three clinics one question")
    sys.exit(perform(parser, tell, NEXT))
