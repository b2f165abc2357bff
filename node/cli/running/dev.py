"""The `comity dev` command, which runs a disposable three-member coalition on one machine.

The coalition can optionally govern a Dagster project.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import INTERRUPTED, NEGATIVE
from comity.node.cli.terminal.formatting import shorten_id
from comity.node.cli.terminal.options import JsonOption, declare_number_option, declare_option
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.node.messages.escaping import format_safe_json, quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.dev.dagster_processes import ProjectOptions
    from comity.node.dev.folder import DevFolder
    from comity.node.dev.processes import ChildProcess, DevProcesses

app = create_command_group()

POLL_INTERVAL_S: Final = 0.2
"""Seconds between checks for child processes that have exited."""

KeepOption = Annotated[
    Path | None,
    declare_option(
        "DIR",
        "Create all files in this directory and keep them afterward. The directory must be new or empty, or"
        " come from an earlier `comity dev --keep` session, which is then resumed. By default, a temporary"
        " directory is used and deleted on exit.",
        "--keep",
    ),
]
DagsterOption = Annotated[
    str | None,
    declare_option(
        "PATH",
        "Dagster project to govern. Pass its definitions file, its directory, or a module name.",
        "--dagster",
    ),
]
OnceOption = Annotated[str, declare_option("JOB", "Run this job once, then exit.", "--once")]
MaterializeOption = Annotated[
    str,
    declare_option(
        "SELECTION",
        "Materialize these assets once, then exit. Use * for all assets, NAME,NAME for a list, +NAME for an"
        " asset and everything upstream of it, or any other Dagster asset selection. Assets that require"
        " run configuration are skipped.",
        "--materialize",
    ),
]
PartitionOption = Annotated[
    str, declare_option("KEY", "Partition to use with --once or --materialize.", "--partition")
]
PortOption = Annotated[
    int, declare_number_option(1, 65_535, "Port for the Dagster webserver, which listens on 127.0.0.1 only.")
]
UnboundOption = Annotated[
    Literal["refuse", "allow"],
    typer.Option(
        help=(
            "How to handle data that Comity cannot match to a materialization record. With `allow`, steps"
            " can read data that differs from its record, and can write data without a record."
        )
    ),
]
PreviewWritesOption = Annotated[
    Literal["refuse", "allow"],
    typer.Option(
        "--preview-writes",
        help="With `allow`, other IO managers, and functions that write data directly, may overwrite your real data.",
    ),
]


@register_command(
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
    preview_writes: PreviewWritesOption = "refuse",
    as_json: JsonOption = False,
) -> None:
    """Try Comity locally with a disposable three-member coalition. Press Ctrl-C to stop it.

    The command creates a coalition of three organizations (first.dev.test, second.dev.test, and
    third.dev.test), with a taxonomy and a policy that governs every asset. It starts a node for each
    organization, issues each node a credential, and suggests commands to try. To run any other command
    against one of these nodes, set COMITY_HOME to its node directory, such as DIR/first.

    With --dagster, the first member governs an existing project. Your code is not modified, because a
    generated code location imports your definitions. Each step requests a permit from the three nodes. Unless
    you pass --once or --materialize, the command also starts the Dagster webserver and daemon on 127.0.0.1.

    With --dagster, assets that use the project's default `io_manager` resource are stored in the directory
    that `comity dev` creates, instead of in their usual location. Steps that use another IO manager, or that
    return no value, are refused unless you pass --preview-writes allow. Other resources work as usual.

    Do not use this coalition for anything real. All three keys are stored in one directory under one user, so
    anyone who can read it can act as all three members, and the members are not protected from each other.
    Everything runs in the preview/dev environment. The credentials, the policy, and the owners' rules refuse
    any other environment, and preview outputs are never accepted in production.

    In a real coalition, each organization creates its own node directory on its own machine (`comity node
    init`). One organization drafts the coalition (`comity policy template` and `comity coalition new`), and
    then all of them sign and join. In your project, you add one line to definitions.py: govern(defs). See
    docs/dev.md for details.

    With --json, the command prints one line when it is ready and another when it exits.
    """
    started_at = time.time()
    from comity.node.dev.folder import prepare_dev_folder

    work = _parse_project_options(dagster, once, materialize, partition, port, unbound, preview_writes)
    _DevSession(prepare_dev_folder(keep), work, as_json, started_at).run()


def _parse_project_options(
    dagster: str | None,
    once: str,
    materialize: str,
    partition: str,
    port: int,
    unbound: Literal["refuse", "allow"],
    preview_writes: Literal["refuse", "allow"],
) -> ProjectOptions | None:
    from comity.node.dev.coalition_setup import require_free_port
    from comity.node.dev.dagster_processes import ProjectOptions
    from comity.node.dev.project import find_project, require_dagster_packages

    if dagster is None:
        if once or materialize or partition:
            raise ConfigError(
                "--once, --materialize, and --partition require a project. Specify one with --dagster."
            )
        return None
    if once and materialize:
        raise ConfigError("--once and --materialize cannot be used together.")
    is_single_run = bool(once or materialize)
    if partition and not is_single_run:
        raise ConfigError("--partition requires --once or --materialize.")
    project = find_project(dagster)
    if not is_single_run:
        require_free_port(port, "use --port to choose a different port")
    require_dagster_packages(webserver=not is_single_run)
    run = {"job": once, "select": materialize or "*", "partition": partition}
    return ProjectOptions(project, run if is_single_run else None, port, unbound, preview_writes)


@dataclass
class _DevSession:
    """One invocation of `comity dev`, from creating the coalition to deleting its directory."""

    folder: DevFolder
    work: ProjectOptions | None
    as_json: bool
    started_at: float
    project_process: ChildProcess | None = None
    """The child process that loads the project, and that also runs it if a single run was requested."""

    @property
    def is_single_run(self) -> bool:
        return self.work is not None and self.work.run is not None

    def run(self) -> None:
        from comity.node.dev.interrupts import ignore_interrupts, install_interrupt_handlers
        from comity.node.dev.processes import DevProcesses

        install_interrupt_handlers()
        processes = DevProcesses(self.folder)
        resumed = self.folder.marker_file.exists()
        ready = False
        exit_info: dict[str, Any] = {"reason": "failed"}
        try:
            setup = self._start_coalition(processes, resumed=resumed)
            ready = True
            print_output(
                setup,
                self.as_json,
                lambda out: _print_ready_message(out, setup, is_single_run=self.is_single_run),
            )
            exit_info = self._run_or_wait(processes)
        except KeyboardInterrupt:
            exit_info = {"reason": "interrupted"}
        finally:
            ignore_interrupts()
            if processes.nodes:
                self._print_progress("Stopping the nodes.")
            processes.stop_all()
            keep_folder = self.folder.kept and (ready or resumed)
            if not keep_folder:
                self.folder.clear()
        exit_info |= {"ended": True, "folder": str(self.folder.path), "kept": keep_folder}
        print_output(
            exit_info,
            self.as_json,
            lambda out: _print_exit_summary(out, exit_info, is_single_run=self.is_single_run),
        )
        if exit_info["reason"] == "interrupted":
            if self.is_single_run or not ready:
                raise typer.Exit(INTERRUPTED)
        elif not exit_info.get("run", {}).get("success"):
            raise typer.Exit(NEGATIVE)

    def _start_coalition(self, processes: DevProcesses, *, resumed: bool) -> dict[str, Any]:
        """Load the Dagster project, start the three nodes for `comity dev`, and return a summary of the setup.

        If there is no Dagster project, the nodes vote on a sample step instead.
        """
        from comity.node.coalition.coalition_file import read_coalition_file
        from comity.node.dev.coalition_setup import (
            FIRST_ASSET,
            create_dev_coalition,
            materialize_first_asset,
            require_resumable,
        )
        from comity.node.dev.dagster_processes import (
            read_program_response,
            start_project_process,
            start_webserver,
        )
        from comity.node.dev.folder import COALITION, REALM
        from comity.node.node_dir.private_files import write_file

        folder = self.folder
        if resumed:
            require_resumable(folder)
        folder.create_directories()
        if self.work is not None:
            self.project_process = start_project_process(processes, self.work)
            self._print_progress("Loading the project")
        if resumed:
            file = read_coalition_file(folder.coalition)
        else:
            self._print_progress(f"Creating a disposable three-member coalition in {folder.path}")
            file = create_dev_coalition(folder)
        # Report errors in the project, or in the requested job or selection, before any node starts.
        project = read_program_response(self.project_process) if self.project_process is not None else None
        self._print_progress("Starting three nodes")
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
            response = materialize_first_asset(folder)
            setup["first"] = {"asset": FIRST_ASSET, "intent": response.intent, "outcome": response.outcome}
        else:
            setup["project"] = project
            setup["unbound"] = self.work.unbound
            if not self.is_single_run:
                setup["webserver"] = start_webserver(processes, self.work.port)
        write_file(
            folder.marker_file, (format_safe_json({"realm": REALM, "coalition": coalition}) + "\n").encode()
        )
        setup["seconds"] = round(time.time() - self.started_at, 1)
        return setup

    def _run_or_wait(self, processes: DevProcesses) -> dict[str, Any]:
        """Run the project once if that was requested, or else wait for Ctrl-C or for the Dagster webserver to exit."""
        from comity.node.dev.dagster_processes import RUN_S_MAX, read_program_response
        from comity.node.dev.lifeline import GRACE_PERIOD_S

        if self.is_single_run and self.project_process is not None:
            self.project_process.write_line("go")
            run = read_program_response(self.project_process, RUN_S_MAX)
            # Give the project time to run its exit handlers.
            self.project_process.wait_or_kill(time.monotonic() + GRACE_PERIOD_S)
            written = [row for row in run["outcomes"] if row["outcome"] in ("execute", "restrict")]
            at = min((float(row["at"]) for row in written if row["at"]), default=0.0)
            run["first_made_s"] = round(at - self.started_at, 1) if at else None
            return {"reason": "done", "run": run}
        exited_members: set[str] = set()
        while True:
            time.sleep(POLL_INTERVAL_S)
            for child in processes.others:
                # Only the webserver matters here. The process that loaded the project is expected to exit.
                if child.process.poll() is not None and child.name.endswith("webserver"):
                    return {"reason": f"{child.name} exited", "log": str(child.log)}
            for member, child in processes.nodes.items():
                if member not in exited_members and child.process.poll() is not None:
                    exited_members.add(member)
                    home = next(e.home.path for e in self.folder.members if e.member == member)
                    self._print_progress(
                        f"{child.name} exited. To restart it, run: comity node start --home {home}"
                    )

    def _print_progress(self, line: str) -> None:
        if not self.as_json:
            Console().print(line)


def _print_ready_message(out: Console, setup: dict[str, Any], *, is_single_run: bool) -> None:
    """Print that the three nodes are running, and suggest commands to try unless this is a single run."""
    out.print(
        f"Ready in {setup['seconds']} s. The coalition {setup['coalition_name']}"
        f" ({shorten_id(setup['coalition'])}) has three disposable members and uses the environment"
        f" {setup['realm']}."
    )
    if is_single_run:
        _print_project_summary(out, setup["project"])
        return
    out.print("")
    rows = ((row["member"], row["pid"], row["home"]) for row in setup["members"])
    print_table(out, ("MEMBER", "PID", "NODE DIRECTORY"), rows, "")
    out.print("")
    if "first" in setup:
        out.print(
            f"The coalition made its first decision, on the asset {setup['first']['asset']}:"
            f" {setup['first']['outcome']}."
        )
    if "project" in setup:
        _print_project_summary(out, setup["project"])
        out.print(f"The Dagster webserver is running at {setup['webserver']}")
    _print_suggested_commands(out, setup)


def _print_suggested_commands(out: Console, setup: dict[str, Any]) -> None:
    third = setup["members"][-1]
    asset = setup["first"]["asset"] if "first" in setup else "ASSET"
    lines = (
        ("comity node status", "show which members are reachable, and whether there is a quorum"),
        (
            "comity decision list",
            "list past decisions; `comity decision show ID` shows how each member voted and why",
        ),
        (f"comity lineage show {quote_for_shell(asset)}", "show where an asset came from"),
        ("comity waiting", "list pending requests and what they are waiting for"),
        (
            f"kill {third['pid']}",
            (
                f"simulate an outage of {third['member']}; a three-member coalition needs every vote, so new"
                " requests are paused"
            ),
        ),
        (
            f"comity node start --home {quote_for_shell(third['home'])}",
            "restart that node; the paused requests resume",
        ),
    )
    out.print("Try these commands in another terminal:")
    out.print(f"  export COMITY_HOME={quote_for_shell(setup['members'][0]['home'])}")
    for command_line, explanation in lines:
        out.print(f"  {command_line}", f"      {explanation}")
    out.print(f"The rules are in {setup['folder']}/site. See docs/dev.md for next steps.")
    cleanup_action = "keep the directory" if setup["kept"] else "delete the directory"
    out.print(f"Press Ctrl-C to stop the nodes and {cleanup_action}.")


def _print_project_summary(out: Console, project: Any) -> None:
    assets = project["assets"]
    jobs = project["jobs"]
    out.print(
        f"The project has {format_count(len(assets), 'asset')} to materialize"
        + (f", and defines these jobs: {', '.join(jobs)}" if jobs else "")
        + ". Its default io_manager is replaced with one that stores data in the dev directory."
    )
    out.print(
        "The project's code runs as your user, so it could read the disposable members' keys. In a real"
        " deployment, run it as a separate user. See docs/operate.md."
    )
    if project["outside"]:
        out.print(
            f"The project reads these external assets: {', '.join(project['outside'])}. Steps read them as"
            " usual, but there are no signed records for them.",
            "  A real coalition refuses such inputs if its policy covers them. See docs/dev.md for how to"
            " handle this.",
        )
    unbound_assets = [row for row in assets if row["unbound"]]
    for asset in unbound_assets:
        out.print(f"  {asset['asset']}: {asset['unbound']}")
    if unbound_assets:
        out.print(
            "  The records for these assets have no content hash. See docs/stores-reference.md for how to declare"
            " where an asset's data is stored, such as a file or a comity.Table."
        )


def _print_exit_summary(out: Console, exit_info: dict[str, Any], *, is_single_run: bool) -> None:
    """Print why `comity dev` is exiting, and the result of the single run if there was one."""
    if "run" in exit_info:
        _print_run_result(out, exit_info["run"], exit_info["folder"] if exit_info["kept"] else "")
    elif exit_info["reason"] != "interrupted":
        out.print(f"Stopped unexpectedly: {exit_info['reason']}.")
    elif is_single_run:
        out.print("Interrupted before the run finished.")
    if exit_info["kept"]:
        out.print(
            f"Kept {exit_info['folder']}. To resume, run:", f"  comity dev --keep {exit_info['folder']}"
        )


def _print_run_result(out: Console, run: Any, kept_folder: str) -> None:
    print_table(
        out,
        ("ASSETS", "PARTITION", "OUTCOME", "CONTENT", "INTENT"),
        (
            (
                ", ".join(row["assets"]) or row["step"],
                row["partition"] or "-",
                row["outcome"] + (f" ({', '.join(row['causes'])})" if row["causes"] else ""),
                row["bound"] or "-",
                shorten_id(row["intent"]) or "-",
            )
            for row in run["outcomes"]
        ),
        "No assets were materialized.",
    )
    for outcome in run["outcomes"]:
        if outcome["message"]:
            first, *more = outcome["message"].splitlines()
            out.print(f"{', '.join(outcome['assets']) or outcome['step']}: {first}", *more)
    if run["first_made_s"] is not None:
        out.print(
            f"The first governed materialization was recorded {run['first_made_s']} s after the command"
            " started."
        )
    out.print(f"The run {'succeeded' if run['success'] else 'failed'}: {run['run']}")
    if not kept_folder:
        out.print(
            "The temporary directory and its files were deleted. To keep them next time, use --keep DIR."
        )
