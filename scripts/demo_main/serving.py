"""Leaves the demo running, says what to look at and to try, and starts nodes again that were killed."""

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
from demo_main.commands import program
from demo_main.organizations import STUDY, Organization
from demo_main.runs import environment_of
from demo_main.stage import Stage

WAIT_S: Final = "8"
"""How long a step waits for its decision: longer than a node waits for votes."""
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
"""The variables that make a command the organization's."""
JOIN: Final = Path(__file__).parents[2] / "docs/join.md"
DEFINITIONS: Final = "project/definitions.py"
BRING_BACK: Final = signal.SIGUSR1


def serve(stage: Stage, *, own_view: bool) -> None:
    """Say what to try, and wait until somebody wants the demo to end.

    Args:
        own_view: whether the demo sees folders that others see differently (`doors`).
    """
    story = stage.story
    signal.signal(BRING_BACK, _noticed)
    with story.phase(
        "serve",
        "All nodes are running. Press Ctrl-C to stop them. Run the commands below in another terminal",
    ):
        programs = [
            program_within(stage, node.organization, own_view=own_view) for node in stage.nodes.values()
        ]
        within = program_of(stage, stage.cast.institute)
        _show(stage, "Things to inspect:", _to_look_at(stage, within))
        _show(stage, "Things to try, in order:", _to_try(stage, within))
        story.say(
            f"Each organization's files are under {stage.cast.place}, with its node directory in node/ and"
            " its data in assets/. To run a command as Clinic North, use"
            f" {program_of(stage, stage.cast.north)} COMMAND. The other organizations have similar scripts."
        )
        try:
            while True:
                signal.pause()
                bring_back(stage)
        except KeyboardInterrupt:
            ignore_interrupts()
        # The programs are of no use when the demo has ended.
        for program_file in programs:
            program_file.unlink(missing_ok=True)


def bring_back(stage: Stage) -> None:
    """Start every node that is down, and say which."""
    back = [node for node in stage.nodes.values() if not node.up]
    for node in back:
        node.start()
    for node in back:
        try:
            node.wait_until_ready()
        except ComityError as exc:
            stage.story.say(str(exc))
            continue
        stage.story.say(f"{node.organization.title} is back: process {node.pid}")
    if not back:
        stage.story.say("All nodes are already running.")


def _noticed(number: int, frame: FrameType | None) -> None:
    """Do nothing. The signal ends the pause."""
    del number, frame


def _show(stage: Stage, heading: str, rows: Iterable[tuple[str, str]]) -> None:
    stage.story.say(heading)
    for what, command in rows:
        stage.story.say(f"  {what}:")
        stage.story.show(command)


def _to_look_at(stage: Stage, within: Path) -> list[tuple[str, str]]:
    bundle, roots = stage.results / "survival.bundle", stage.results / "roots.toml"
    return [
        (
            "List the members, and see how many failures the coalition tolerates",
            f"{within} comity node status",
        ),
        ("List the decisions", f"{within} comity decision list"),
        (
            "Show the votes on `survival`, with each node's evaluation trace",
            f"{within} comity decision show {_permit_of_survival(stage)[:16]} --trace",
        ),
        (
            "Open Clinic North's Dagster UI to see its runs and why some did not start",
            stage.service(stage.cast.north).url,
        ),
        (
            ("See the pending requests at Clinic South (prints a link to open in a browser on this machine)"),
            f"{program_of(stage, stage.cast.south)} comity page",
        ),
        ("Show the lineage of `survival`", f"{within} comity lineage show survival"),
        ("Verify that lineage without a node", f"{program('comity')} verify {bundle} --roots {roots}"),
    ]


def _to_try(stage: Stage, within: Path) -> list[tuple[str, str]]:
    cast = stage.cast
    make = f"{within} dagster asset materialize --select enrolment -f {DEFINITIONS}"
    pages = ("Start the Dagster UI at http://127.0.0.1:3000", f"{within} dagster-webserver -f {DEFINITIONS}")
    if not Path(program("dagster-webserver")).exists():
        # It may bring another Dagster, which what runs now must not see.
        uv, python = Path(__file__).parents[1] / "_uv", program("python")
        pages = (
            "To use the Dagster UI, stop the demo, run this command, and start the demo again",
            f"{uv} pip install --python {python} 'dagster-webserver<1.14'",
        )
    return [
        (
            "Kill Clinic North's node. With three members, every vote is required",
            f"kill -9 {stage.node(cast.north).pid}",
        ),
        (f"Materialize `enrolment` again. The step waits {WAIT_S} s and is then held", make),
        ("See which steps are waiting, and for whom", f"{within} comity waiting"),
        ("Restart the nodes you killed", f"kill -{BRING_BACK.name.removeprefix('SIG')} {os.getpid()}"),
        (
            "Within 30 seconds, the intent resumes automatically and nothing is left waiting",
            f"{within} comity waiting",
        ),
        ("Materialize `enrolment` again. This time it succeeds", make),
        (
            f"Once all nodes are back, add a fourth organization to '{STUDY}' by following this guide",
            f"less {JOIN}",
        ),
        (
            (
                "Then kill Clinic South's node. The other three members' votes are enough to materialize"
                " `enrolment`"
            ),
            f"kill -9 {stage.node(cast.south).pid}",
        ),
        pages,
    ]


def program_of(stage: Stage, organization: Organization) -> Path:
    """The program that runs a command as an organization."""
    return stage.cast.place / f"as-{organization.name}"


def program_within(stage: Stage, organization: Organization, *, own_view: bool) -> Path:
    """Write a program that runs a command with the user, the folder and the variables of an organization."""
    more = {"COMITY_WAIT_S": WAIT_S, "COMITY_COALITION": STUDY}
    variables = environment_of(organization, stage.cast.exchange, more)
    assigned = (f"{name}={shlex.quote(variables[name])}" for name in VARIABLES)
    change = f"cd {shlex.quote(str(organization.place))} && exec"
    words = ["env", *assigned, "sh", "-c", shlex.quote(f'{change} "$@"'), "sh", '"$@"']
    uid = organization.account.uid
    if uid is not None:
        words = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", *words]
        if own_view:
            words = ["nsenter", "--mount", f"--target={os.getpid()}", *words]
    path = program_of(stage, organization)
    path.write_text(f"#!/bin/sh\n# Run a command as {organization.title}.\nexec {' '.join(words)}\n")
    path.chmod(0o755)
    return path


def _permit_of_survival(stage: Stage) -> str:
    """The decision that permitted `survival`."""
    wanted = [f"{stage.cast.institute.member}/survival"]
    rows = (row for row in stage.decisions.values() if row["assets"] == wanted and row["outcome"] != "refuse")
    return str(max(rows, key=lambda row: row["t"])["decision"])
