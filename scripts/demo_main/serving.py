"""Implements `--serve`, which keeps the demo running, suggests commands, and restarts killed nodes on request."""

from __future__ import annotations

import os
import shlex
import signal
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Final

from comity.node.dev.interrupts import ignore_interrupts
from comity.protocol.errors import ComityError
from demo_main.commands import get_program_path
from demo_main.organizations import STUDY, Organization
from demo_main.runs import build_organization_environment
from demo_main.stage import DemoState

WAIT_S: Final = "8"
"""How long a step waits for its decision, which is longer than a node waits for votes."""
VARIABLES: Final = (
    "PATH",
    "HOME",
    "DAGSTER_HOME",
    "DAGSTER_DISABLE_TELEMETRY",
    "COMITY_HOME",
    "COMITY_COALITION",
    "COMITY_EXCHANGE",
    "COMITY_WAIT_S",
)
"""The environment variables that a wrapper script sets to run a command as an organization."""
JOIN_GUIDE: Final = Path(__file__).parents[2] / "docs/coalition-reference.md"
DEFINITIONS: Final = "project/definitions.py"
RESTART_SIGNAL: Final = signal.SIGUSR1


def serve_until_interrupted(stage: DemoState, *, own_view: bool) -> None:
    """Print suggested commands, and keep the demo running until the user interrupts it.

    Args:
        own_view: Whether the demo runs in its own mount namespace (see `doors.py`).
    """
    story = stage.story
    signal.signal(RESTART_SIGNAL, _handle_restart_signal)
    with story.track_phase(
        "serve",
        "All nodes are running. Press Ctrl-C to stop them. Run the commands below in another terminal",
    ):
        wrappers = [
            write_wrapper_script(stage, node.organization, own_view=own_view) for node in stage.nodes.values()
        ]
        institute_wrapper = get_wrapper_path(stage, stage.cast.institute)
        _print_suggestions(stage, "Things to inspect:", _list_inspection_commands(stage, institute_wrapper))
        _print_suggestions(
            stage, "Things to try, in order:", _list_experiment_commands(stage, institute_wrapper)
        )
        story.print_message(
            f"Each organization's files are under {stage.cast.place}, with its node directory in node/ and"
            " its data in assets/. To run a command as Clinic North, use"
            f" {get_wrapper_path(stage, stage.cast.north)} COMMAND. The other organizations have similar scripts."
        )
        try:
            while True:
                signal.pause()
                restart_stopped_nodes(stage)
        except KeyboardInterrupt:
            ignore_interrupts()
        # The wrapper scripts are useless once the demo has stopped.
        for wrapper in wrappers:
            wrapper.unlink(missing_ok=True)


def restart_stopped_nodes(stage: DemoState) -> None:
    """Restart every node that is down, and print which nodes were restarted."""
    stopped = [node for node in stage.nodes.values() if not node.is_running]
    for node in stopped:
        node.start()
    for node in stopped:
        try:
            node.wait_until_ready()
        except ComityError as exc:
            stage.story.print_message(str(exc))
            continue
        stage.story.print_message(f"{node.organization.title} is back: process {node.pid}")
    if not stopped:
        stage.story.print_message("All nodes are already running.")


def _handle_restart_signal(number: int, frame: FrameType | None) -> None:
    """Do nothing. The signal only needs to wake up `signal.pause`."""
    del number, frame


def _print_suggestions(stage: DemoState, heading: str, rows: Iterable[tuple[str, str]]) -> None:
    stage.story.print_message(heading)
    for description, command in rows:
        stage.story.print_message(f"  {description}:")
        stage.story.print_command(command)


def _list_inspection_commands(stage: DemoState, within: Path) -> list[tuple[str, str]]:
    bundle = stage.results / "survival.bundle"
    roots = stage.results / "roots.toml"
    return [
        (
            "List the members, and see how many failures the coalition tolerates",
            f"{within} comity node status",
        ),
        ("List the decisions", f"{within} comity decision list"),
        (
            "Show the votes on `survival`, with each node's evaluation trace",
            f"{within} comity decision show {_find_survival_permit(stage)[:16]} --trace",
        ),
        (
            "Open Clinic North's Dagster UI to see its runs and why some did not start",
            stage.get_service(stage.cast.north).url,
        ),
        (
            ("See the pending requests at Clinic South (prints a link to open in a browser on this machine)"),
            f"{get_wrapper_path(stage, stage.cast.south)} comity page",
        ),
        ("Show the lineage of `survival`", f"{within} comity lineage show survival"),
        (
            "Verify that lineage without a node",
            f"{get_program_path('comity')} verify {bundle} --roots {roots}",
        ),
    ]


def _list_experiment_commands(stage: DemoState, within: Path) -> list[tuple[str, str]]:
    cast = stage.cast
    make = f"{within} dagster asset materialize --select enrolment -f {DEFINITIONS}"
    dagster_ui_hint = (
        "Start the Dagster UI at http://127.0.0.1:3000",
        f"{within} dagster-webserver -f {DEFINITIONS}",
    )
    if not Path(get_program_path("dagster-webserver")).exists():
        # Installing the webserver may change the Dagster version, which must not happen while the demo is running.
        uv = Path(__file__).parents[1] / "_uv"
        python = get_program_path("python")
        dagster_ui_hint = (
            "To use the Dagster UI, stop the demo, run this command, and start the demo again",
            f"{uv} pip install --python {python} 'dagster-webserver<1.14'",
        )
    return [
        (
            "Kill Clinic North's node. With three members, every vote is required",
            f"kill -9 {stage.get_node(cast.north).pid}",
        ),
        (f"Materialize `enrolment` again. The step waits {WAIT_S} s and is then held", make),
        ("See which steps are waiting, and for whom", f"{within} comity waiting"),
        ("Restart the nodes you killed", f"kill -{RESTART_SIGNAL.name.removeprefix('SIG')} {os.getpid()}"),
        (
            "Within 30 seconds, the intent resumes automatically and nothing is left waiting",
            f"{within} comity waiting",
        ),
        ("Materialize `enrolment` again. This time it succeeds", make),
        (
            (
                f"Once all nodes are back, add a fourth organization to '{STUDY}' by following the section"
                " 'Join a coalition with files'"
            ),
            f"less {JOIN_GUIDE}",
        ),
        (
            (
                "Then kill Clinic South's node. The other three members' votes are enough to materialize"
                " `enrolment`"
            ),
            f"kill -9 {stage.get_node(cast.south).pid}",
        ),
        dagster_ui_hint,
    ]


def get_wrapper_path(stage: DemoState, organization: Organization) -> Path:
    """Return the path of the wrapper script that runs a command as `organization`."""
    return stage.cast.place / f"as-{organization.name}"


def write_wrapper_script(stage: DemoState, organization: Organization, *, own_view: bool) -> Path:
    """Write a script that runs a command with an organization's user, folder, and environment, and return its path."""
    overrides = {"COMITY_WAIT_S": WAIT_S, "COMITY_COALITION": STUDY}
    variables = build_organization_environment(organization, stage.cast.exchange, overrides)
    assignments = (f"{name}={shlex.quote(variables[name])}" for name in VARIABLES)
    cd_command = f"cd {shlex.quote(str(organization.place))} && exec"
    argv = ["env", *assignments, "sh", "-c", shlex.quote(f'{cd_command} "$@"'), "sh", '"$@"']
    uid = organization.account.uid
    if uid is not None:
        argv = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", *argv]
        if own_view:
            argv = ["nsenter", "--mount", f"--target={os.getpid()}", *argv]
    path = get_wrapper_path(stage, organization)
    path.write_text(f"#!/bin/sh\n# Run a command as {organization.title}.\nexec {' '.join(argv)}\n")
    path.chmod(0o755)
    return path


def _find_survival_permit(stage: DemoState) -> str:
    """Return the ID of the latest decision that permitted the `survival` asset."""
    expected_assets = [f"{stage.cast.institute.member}/survival"]
    rows = (
        row
        for row in stage.decisions.values()
        if row["assets"] == expected_assets and row["outcome"] != "refuse"
    )
    return str(max(rows, key=lambda row: row["t"])["decision"])
