"""Two organizations, each with its own node and Dagster project: a clinic releases data, and an institute uses them.

This program types the commands that people of the two would type, and fails if a claim does not hold.
"""

from __future__ import annotations

import argparse
import shlex
import shutil
import subprocess
import sys
import tempfile
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from pyarrow.parquet import read_table

from comity.node.dev.founding import free_ports
from comity.node.dev.interrupts import heed_interrupts, ignore_interrupts, uninterrupted
from comity.node.dev.processes import Child, end_processes, environment, require_ready, start_process
from comity.protocol.errors import ComityError
from comity.protocol.sealing import MAGIC

HERE: Final = Path(__file__).parent
PROGRAMS: Final = Path(sys.executable).parent
WAIT_S: Final = 60
"""Time for the institute's step to ask, and for the step to go on."""
PLACE_BYTES_MAX: Final = 64
"""Length of the demo's folder: the path of a node's socket below it has at most 103 bytes."""
BEGAN: Final = time.monotonic()
RUNNING: Final[list[Child]] = []
"""Commands that go on beside this program. They end with it."""
MAKE: Final = "dagster asset materialize -f definitions.py --select"
NEXT: Final = """\
scripts/demo --keep DIR     leaves both projects, their nodes' homes and the proof in DIR
scripts/demo-audit DIR      verifies that proof and the report again, without a node
scripts/demo --all          tells the whole story: four organizations, faults, an agent, a new rule
docs/quickstart.md          governs a Dagster project of your own, in ten minutes"""


class DemoError(ComityError):
    """A command has failed, or a claim does not hold."""


class Folder:
    """The folder in which somebody types commands."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        homes = {"HOME": f"{path}", "COMITY_HOME": f"{path}/node", "DAGSTER_HOME": f"{path}/dagster"}
        plain = {"NO_COLOR": "1", "DAGSTER_DISABLE_TELEMETRY": "yes"}
        self._variables = environment(**homes, **plain, COMITY_COALITION="study")

    def start(self, command: str, *, speaks: bool = False) -> Child:
        """Start a command that goes on beside this program. Its log is in the folder."""
        program, *words = shlex.split(command)
        log = self.path / f"{program}.log"
        argv = [str(PROGRAMS / program), *words]
        with uninterrupted():
            child = start_process(command, argv, log, self._variables, cwd=self.path, speaks=speaks)
            RUNNING.append(child)
        return child

    def run(self, command: str) -> str:
        """Run a command to its end, and return what it prints."""
        child = self.start(command, speaks=True)
        answer = child.output.read().decode()
        require(child.process.wait() == 0, f"`{command}` succeeds:\n{answer}")
        RUNNING.remove(child)
        child.end(0)
        return answer

    def ask(self, command: str, *beginnings: str, within_s: float = 0.0) -> str:
        """A command, and the lines of its answer that begin like this. All have to be there in time."""
        deadline = time.monotonic() + within_s
        while True:
            answer = self.run(command)
            lines = [line.strip() for line in answer.splitlines() if line.strip().startswith(beginnings)]
            if len(lines) == len(beginnings):
                return "\n".join([f"$ {command}", *lines])
            require(time.monotonic() < deadline, f"`{command}` answers {beginnings}:\n{answer}")


class Organization(Folder):
    """A member of the coalition, with a Dagster project."""

    def __init__(self, place: Path, name: str) -> None:
        super().__init__(place / name)
        (self.path / "dagster").mkdir()
        shutil.copy(HERE / f"{name}.py", self.path / "definitions.py")


def say(sentence: str, shown: str = "") -> None:
    """Print what happens, and below it a part of a file, or a command and its answer."""
    print(f"\n{time.monotonic() - BEGAN:4.0f} s  {sentence}", flush=True)
    if shown:
        print(textwrap.indent(shown, " " * 10), flush=True)


def require(holds: object, claim: str) -> None:
    """End the demo if a claim does not hold."""
    if not holds:
        raise DemoError(f"this does not hold: {claim}")


def each_runs(commands: dict[Organization, str]) -> None:
    """Let organizations run a command at the same time."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(Organization.run, commands, commands.values()))


def found(clinic: Organization, institute: Organization) -> None:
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
    """Start both nodes, and give authority to both Dagster projects and to an officer of the clinic."""
    # A node ends with this program, however this program ends.
    nodes = [each.start("comity node start --json --until-eof", speaks=True) for each in (clinic, institute)]
    clinic.run("comity key new officer.pem")
    for node in nodes:
        require_ready(node)
    clinic.run("comity node status --until all")
    issue = "comity credential issue --subject"
    automation = "automation/dagster --kind automation --node-key --class data-steward"
    each_runs(dict.fromkeys((clinic, institute), f"{issue} {automation}"))
    clinic.run(f"{issue} {automation} --coalition own")
    # The backup makes the secret under which the clinic seals.
    clinic.run("comity node backup clinic.backup")
    officer = "officer/eve --kind person --public officer.pub.json --class data-protection-officer"
    clinic.run(f"{issue} {officer} --action approve --asset '*/survival' --out officer --publish")


def release(clinic: Organization, institute: Organization) -> None:
    """The clinic makes its assets. One asset and one column do not leave it."""
    say(
        "The clinic runs its Dagster project. One line puts all assets under the policies:",
        "defs = govern(defs)",
    )
    clinic.run(f"{MAKE} '*'")
    copy = (clinic.path / "../shared/clinic.example/released.parquet").read_bytes()
    require(copy.startswith(MAGIC) and b"PAR1" not in copy, "the copy for the institute is ciphertext")
    say(
        'The policy has the line `sealed = ["released"]`, so the shared copy is ciphertext:',
        f"{copy[: len(MAGIC)]!r} ...",
    )
    alone = clinic.ask("comity why patients --coalition own", "decided: execute")
    stored = b"".join(file.read_bytes() for file in institute.path.glob("node/store*"))
    require(b"/released" in stored and b"/patients" not in stored, "the institute has no record of patients")
    say("The clinic has decided on `patients` alone. The institute's node has no record of it:", alone)


def estimate(clinic: Organization, institute: Organization) -> None:
    """The institute uses the table, after the officer of the clinic has approved that."""
    # Dagster starts while the clinic looks at its own decision.
    run = institute.start(f"{MAKE} survival")
    why = clinic.ask(
        "comity why released", "decided: restrict", "restrict clinic.example/released", "because"
    )
    say("The asset `released` has a column `name`. The institute gets the table without it. Why?", why)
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
    say("The step has opened the copy with a key from the clinic's node. That is on record:", keys)


def tell(place: Path) -> None:
    """The story, from two empty folders to the proof."""
    clinic, institute = Organization(place, "clinic"), Organization(place, "institute")
    for name in ("taxonomy.toml", "policy.toml", "policy.cedar", "own.toml", "own.cedar"):
        shutil.copy(HERE / name, place)
    rules = (place / "policy.cedar").read_text().split("\n\n")
    say("A clinic and an institute found a coalition. Both sign its policy, which has this rule:", rules[2])
    found(clinic, institute)
    say("Each starts its own node, and the nodes connect. The clinic also has rules of its own.")
    start_nodes(clinic, institute)
    release(clinic, institute)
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


def wanted_place() -> Path | None:
    """The folder that the command line names, if it names one."""
    parser = argparse.ArgumentParser(
        prog="scripts/demo",
        description="A clinic releases data to an institute. Each has its own node and Dagster project.",
        epilog="--serve, --json and --no-browser imply --all. `scripts/demo --all --help` describes them.",
    )
    parser.add_argument(
        "--all", action="store_true", help="tell the whole story of four organizations instead"
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="leave everything in DIR (new or empty)")
    keep: Path | None = parser.parse_args().keep
    if keep is None:
        return None
    if keep.exists() and (not keep.is_dir() or any(keep.iterdir())):
        parser.error(f"{keep} is there already, and not an empty folder")
    if len(str(keep.absolute()).encode()) > PLACE_BYTES_MAX:
        parser.error(f"the path of --keep has at most {PLACE_BYTES_MAX} bytes: a node's socket lies below it")
    keep.mkdir(parents=True, exist_ok=True)
    return keep.absolute()


def main() -> int:
    """Run the demo, and return its exit status: 0 only if every claim holds."""
    keep = wanted_place()
    place = keep or Path(tempfile.mkdtemp(prefix="comity-demo-", dir="/tmp"))
    heed_interrupts()
    try:
        tell(place)
    except KeyboardInterrupt:
        return 130
    except (ComityError, OSError, subprocess.SubprocessError) as exc:
        print(
            f"\nThe demo has failed: {exc}",
            *(each.tail() for each in RUNNING if each.process.poll()),
            file=sys.stderr,
        )
        return 1
    finally:
        ignore_interrupts()
        end_processes(RUNNING)
        if keep is None:
            shutil.rmtree(place, ignore_errors=True)
    say("Next:", NEXT)
    return 0


if __name__ == "__main__":
    sys.exit(main())
