"""`comity dev`: a coalition of three throw-away members on one laptop, and a Dagster project under it."""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import INTERRUPTED, NEGATIVE
from comity.node.cli.terminal.options import JsonOption, number, option
from comity.node.cli.terminal.output import Console, show, table
from comity.node.cli.terminal.words import counted, short
from comity.node.messages.escaping import json_line, word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.dev.dagster_processes import ProjectWork
    from comity.node.dev.folder import DevFolder
    from comity.node.dev.processes import Child, DevProcesses

app = new_app()

LOOK_EVERY_S: Final = 0.2
"""Seconds between two checks whether a process has ended."""

KeepOption = Annotated[
    Path | None,
    option(
        "DIR",
        "Make everything in this folder, and keep it. The folder is missing or empty, or it is from an "
        "earlier `comity dev --keep`, which then continues. Without it, a temporary folder is used and "
        "removed.",
        "--keep",
    ),
]
DagsterOption = Annotated[
    str | None,
    option(
        "PATH",
        "Govern a Dagster project: the file with its definitions, its folder, or the name of a module.",
        "--dagster",
    ),
]
OnceOption = Annotated[str, option("JOB", "Run this job of the project once, then end.", "--once")]
MaterializeOption = Annotated[
    str,
    option(
        "SELECTION",
        "Materialize these assets of the project once, then end: * for all, NAME,NAME for some, +NAME for an asset"
        " and its upstream assets, or any selection of Dagster. Assets that need a configuration are left out.",
        "--materialize",
    ),
]
PartitionOption = Annotated[str, option("KEY", "The partition for --once or --materialize.", "--partition")]
PortOption = Annotated[int, number(1, 65_535, "The port of Dagster's webserver, on 127.0.0.1 only.")]
UnboundOption = Annotated[
    Literal["refuse", "allow"],
    typer.Option(
        help="`allow` lets steps read data that differ from their record, and store data without a record."
    ),
]


@command(
    app,
    "dev",
    "comity dev",
    "comity dev --keep ./coalition",
    "comity dev --dagster .",
    "comity dev --dagster my_project/definitions.py --materialize '*'",
    "comity dev --dagster my_project.definitions --once nightly --json",
)
def dev(
    keep: KeepOption = None,
    dagster: DagsterOption = None,
    once: OnceOption = "",
    materialize: MaterializeOption = "",
    partition: PartitionOption = "",
    port: PortOption = 3000,
    unbound: UnboundOption = "refuse",
    as_json: JsonOption = False,
) -> None:
    """Try Comity on one laptop: run a coalition of three throw-away members, until Ctrl-C.

    The command creates node directories for three organizations (first.dev.test, second.dev.test, third.dev.test). It
    founds their coalition, with a taxonomy and a policy that governs every asset. It starts a node for each, and
    gives each node a credential. Then it says what to try: every other command works on these node directories, e.g.
    with COMITY_HOME=DIR/first.

    With --dagster the first member governs an existing project. Its code is not changed: a generated code location
    imports its definitions. Each step asks the three nodes for a permit. Data are kept in this folder, also those that
    the project's default io_manager would write elsewhere. Resources under other keys write where they always do.
    Without --once and --materialize, Dagster's webserver and daemon run on 127.0.0.1.

    Do not rely on this coalition. All three keys are in one folder of one user: anybody who can read it can act as
    all three members, and none is protected from another. Everything is in the environment preview/dev. The
    credentials, the policy and the owners' rules refuse any other environment, and nobody admits the output of a
    preview in production.

    For a real coalition, each organization makes its own node directory (comity node init) on its own machine. One
    drafts the coalition (comity policy template, comity coalition new), and all sign and join. In the project,
    definitions.py gets one line: govern(defs). docs/dev.md explains these steps.

    With --json the command prints one line when it is ready, and one at its end.
    """
    began = time.time()
    from comity.node.dev.folder import dev_folder

    work = _project_work(dagster, once, materialize, partition, port, unbound)
    _Session(dev_folder(keep), work, as_json, began).run()


def _project_work(
    dagster: str | None,
    once: str,
    materialize: str,
    partition: str,
    port: int,
    unbound: Literal["refuse", "allow"],
) -> ProjectWork | None:
    from comity.node.dev.dagster_processes import ProjectWork
    from comity.node.dev.founding import require_free_port
    from comity.node.dev.project import find_project, require_packages

    if dagster is None:
        if once or materialize or partition:
            raise ConfigError("--once, --materialize and --partition need a project: name it with --dagster")
        return None
    if once and materialize:
        raise ConfigError("give --once JOB or --materialize SELECTION, not both")
    runs = bool(once or materialize)
    if partition and not runs:
        raise ConfigError("--partition goes with --once or --materialize")
    project = find_project(dagster)
    if not runs:
        require_free_port(port, "choose another one with --port")
    require_packages(webserver=not runs)
    run = {"job": once, "select": materialize or "*", "partition": partition}
    return ProjectWork(project, run if runs else None, port, unbound)


@dataclass
class _Session:
    """One `comity dev`, from the founding of the coalition to the removal of its folder."""

    folder: DevFolder
    work: ProjectWork | None
    as_json: bool
    began: float
    program: Child | None = None
    """The program that loads the project, and runs it once if that is asked for."""

    @property
    def runs(self) -> bool:
        return self.work is not None and self.work.run is not None

    def run(self) -> None:
        from comity.node.dev.interrupts import heed_interrupts, ignore_interrupts
        from comity.node.dev.processes import DevProcesses

        heed_interrupts()
        processes = DevProcesses(self.folder)
        resumed, ready = self.folder.mark.exists(), False
        end: dict[str, Any] = {"reason": "failed"}
        try:
            setup = self._set_up(processes, resumed=resumed)
            ready = True
            show(setup, self.as_json, lambda out: _say_ready(out, setup, runs=self.runs))
            end = self._run_or_wait(processes)
        except KeyboardInterrupt:
            end = {"reason": "interrupted"}
        finally:
            ignore_interrupts()
            if processes.nodes:
                self._say("Ending the nodes.")
            processes.end()
            kept = self.folder.kept and (ready or resumed)
            if not kept:
                self.folder.clear()
        end |= {"ended": True, "folder": str(self.folder.path), "kept": kept}
        show(end, self.as_json, lambda out: _say_end(out, end, runs=self.runs))
        if end["reason"] == "interrupted":
            if self.runs or not ready:
                raise typer.Exit(INTERRUPTED)
        elif not end.get("run", {}).get("success"):
            raise typer.Exit(NEGATIVE)

    def _set_up(self, processes: DevProcesses, *, resumed: bool) -> dict[str, Any]:
        """Load the project, and start three nodes. Without a project, they make a first decision."""
        from comity.node.coalition.coalition_file import read_coalition
        from comity.node.dev.dagster_processes import answer_of, load, serve
        from comity.node.dev.folder import COALITION, REALM
        from comity.node.dev.founding import FIRST_ASSET, found_members, make_first_asset, require_resumable
        from comity.node.home.private_files import write_file

        folder = self.folder
        if resumed:
            require_resumable(folder)
        folder.make()
        if self.work is not None:
            self.program = load(processes, self.work)
            self._say("Loading the project")
        if resumed:
            file = read_coalition(folder.coalition)
        else:
            self._say(f"Founding a coalition of three throw-away members in {folder.path}")
            file = found_members(folder)
        # A mistake in the project, or in what is to be made of it, is told before any node starts.
        project = answer_of(self.program) if self.program is not None else None
        if project is not None and not self.as_json:
            in_danger = say_real_stores(Console(), project)
            if in_danger and self.runs and sys.stdin.isatty():
                typer.confirm("Go on?", abort=True)
        self._say("Starting three nodes")
        processes.start_nodes()
        processes.wait_until_voting()
        coalition = file.coalition.hex() if file.coalition is not None else ""
        setup: dict[str, Any] = {
            "ready": True,
            "realm": REALM,
            "coalition": coalition,
            "coalition_name": COALITION,
            "folder": str(folder.path),
            "kept": folder.kept,
            "members": [
                {
                    "member": member.member,
                    "home": str(member.home.path),
                    "socket": str(member.home.socket),
                    "log": str(member.log),
                    "pid": processes.nodes[member.member].pid,
                }
                for member in folder.members
            ],
        }
        if self.work is None:
            answer = make_first_asset(folder)
            setup["first"] = {"asset": FIRST_ASSET, "intent": answer.intent, "outcome": answer.outcome}
        else:
            setup["project"] = project
            setup["unbound"] = self.work.unbound
            if not self.runs:
                setup["webserver"] = serve(processes, self.work.port)
        write_file(folder.mark, (json_line({"realm": REALM, "coalition": coalition}) + "\n").encode())
        setup["seconds"] = round(time.time() - self.began, 1)
        return setup

    def _run_or_wait(self, processes: DevProcesses) -> dict[str, Any]:
        """Run the project once, or wait until something ends the command."""
        from comity.node.dev.dagster_processes import RUN_S_MAX, answer_of
        from comity.node.dev.lifeline import END_S

        if self.runs and self.program is not None:
            self.program.tell("go")
            run = answer_of(self.program, RUN_S_MAX)
            # The project may have something to do at its exit.
            self.program.end(time.monotonic() + END_S)
            written = [row for row in run["outcomes"] if row["outcome"] in ("execute", "restrict")]
            at = min((float(row["at"]) for row in written if row["at"]), default=0.0)
            run["first_made_s"] = round(at - self.began, 1) if at else None
            return {"reason": "done", "run": run}
        gone: set[str] = set()
        while True:
            time.sleep(LOOK_EVERY_S)
            for child in processes.others:
                # The program that loaded the project has done its work.
                if child.process.poll() is not None and child.name.endswith("webserver"):
                    return {"reason": f"{child.name} has ended", "log": str(child.log)}
            for member, child in processes.nodes.items():
                if member not in gone and child.process.poll() is not None:
                    gone.add(member)
                    home = next(e.home.path for e in self.folder.members if e.member == member)
                    self._say(f"{child.name} has ended. To start it again: comity node start --home {home}")

    def _say(self, line: str) -> None:
        if not self.as_json:
            Console().print(line)


def _say_ready(out: Console, setup: dict[str, Any], *, runs: bool) -> None:
    """Print that the three nodes run, and what to try, unless the project only `runs` once."""
    out.print(
        f"Ready after {setup['seconds']} s: the coalition {setup['coalition_name']} ({short(setup['coalition'])}),"
        f" three throw-away members, environment {setup['realm']}."
    )
    if runs:
        _say_project(out, setup["project"])
        return
    out.print("")
    rows = ((row["member"], row["pid"], row["home"]) for row in setup["members"])
    table(out, ("MEMBER", "PROCESS", "HOME"), rows, "")
    out.print("")
    if "first" in setup:
        out.print(
            f"A first decision was made, on the asset {setup['first']['asset']}: {setup['first']['outcome']}."
        )
    if "project" in setup:
        _say_project(out, setup["project"])
        out.print(f"Dagster's webserver answers on {setup['webserver']}")
    _say_next(out, setup)


def _say_next(out: Console, setup: dict[str, Any]) -> None:
    third, asset = setup["members"][-1], setup["first"]["asset"] if "first" in setup else "ASSET"
    lines = (
        ("comity node status", "the reachable members, and whether anything can be decided"),
        ("comity decision list", "past decisions; `comity decision show ID` tells who voted what, and why"),
        (f"comity lineage show {word(asset)}", "where an asset comes from"),
        ("comity waiting", "what waits, and for what"),
        (
            f"kill {third['pid']}",
            f"{third['member']} fails. A coalition of three tolerates no fault, so new requests are held",
        ),
        (f"comity node start --home {word(third['home'])}", "it comes back, and the held requests continue"),
    )
    out.print("Try, in another terminal:")
    out.print(f"  export COMITY_HOME={word(setup['members'][0]['home'])}")
    for typed, why in lines:
        out.print(f"  {typed}", f"      {why}")
    out.print(f"The rules are in {setup['folder']}/site. docs/dev.md says how to go on from here.")
    end = "leaves the folder" if setup["kept"] else "removes the folder"
    out.print(f"Ctrl-C ends the nodes and {end}.")


def say_real_stores(out: Console, project: Any) -> bool:
    """Warn about assets whose data go to their real place, also in a trial. Returns whether there are any.

    If the project runs once, only the assets of that run count (`selected`).
    """
    stored = [
        row
        for row in project["assets"]
        if row["stored_by"] and row["asset"] in project.get("selected", (row["asset"],))
    ]
    if not stored:
        return False
    out.print("If the trial materializes these assets, their data replace the real data of the project:")
    for asset in stored:
        out.print(f"  {asset['asset']}: stored by {asset['stored_by']}")
    out.print(
        "  To prevent that, end this command. Then select other assets, or configure a store for the trial."
    )
    return True


def _say_project(out: Console, project: Any) -> None:
    assets, jobs = project["assets"], project["jobs"]
    out.print(
        f"The project has {counted(len(assets), 'asset')} to materialize"
        + (f", and the jobs {', '.join(jobs)}" if jobs else "")
        + ". Its default io_manager is replaced by one that keeps data in this folder."
    )
    out.print(
        "Its code runs as your user, so it could read the keys of these throw-away members. Outside of a trial, give"
        " it a user of its own: docs/operate.md."
    )
    if project["outside"]:
        out.print(
            f"It reads assets that it does not materialize: {', '.join(project['outside'])}. Steps read them as"
            " before, and no record vouches for them.",
            "  A real coalition refuses them if its policy covers them. docs/dev.md says what to do then.",
        )
    loose = [row for row in assets if row["unbound"]]
    for asset in loose:
        out.print(f"  {asset['asset']}: {asset['unbound']}")
    if loose:
        out.print(
            "  Their records have no content hash. docs/stores.md says how an asset names the place of its data, such"
            " as a file or a comity.Table."
        )


def _say_end(out: Console, end: dict[str, Any], *, runs: bool) -> None:
    """Print why `comity dev` ended, and the result of its single run, if it has one."""
    if "run" in end:
        _say_run(out, end["run"], end["folder"] if end["kept"] else "")
    elif end["reason"] != "interrupted":
        out.print(f"It ended by itself: {end['reason']}.")
    elif runs:
        out.print("It was interrupted before the run had ended.")
    if end["kept"]:
        out.print(f"{end['folder']} is kept. To continue with it: comity dev --keep {end['folder']}")


def _say_run(out: Console, run: Any, kept: str) -> None:
    table(
        out,
        ("ASSETS", "PARTITION", "OUTCOME", "CONTENT", "INTENT"),
        (
            (
                ", ".join(row["assets"]) or row["step"],
                row["partition"] or "-",
                row["outcome"] + (f" ({', '.join(row['causes'])})" if row["causes"] else ""),
                row["bound"] or "-",
                short(row["intent"]) or "-",
            )
            for row in run["outcomes"]
        ),
        "No asset was materialized.",
    )
    for outcome in run["outcomes"]:
        if outcome["message"]:
            first, *more = outcome["message"].splitlines()
            out.print(f"{', '.join(outcome['assets']) or outcome['step']}: {first}", *more)
    if run["first_made_s"] is not None:
        out.print(
            f"The first governed materialization was recorded {run['first_made_s']} s after the command."
        )
    out.print(f"The run {'has succeeded' if run['success'] else 'has failed'}: {run['run']}")
    if not kept:
        out.print("The files were removed with the folder. To keep them, use --keep DIR.")
