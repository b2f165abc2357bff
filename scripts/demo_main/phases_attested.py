"""The demo phase in which one intent's outcome changes with its evidence, which a software TPM finally signs."""

from __future__ import annotations

import os
import shutil
import sys
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from comity.node.dev.lifeline import build_lifeline_command
from demo_main.commands import COMMAND_TIMEOUT_S, get_program_path
from demo_main.founding import create_additional_coalition
from demo_main.nodes import CONNECT_TIMEOUT_S, build_command_environment, poll_until
from demo_main.organizations import Organization
from demo_main.processes import DemoError
from demo_main.stage import DemoState

REVIEWED = "reviewed"
"""The name of a separate coalition for this phase. Adding a publisher to the study's coalition would put all its other
code at tier 0.
"""
FILES = {
    "report.py": "import os, pathlib, rounding\n"
    "pathlib.Path(os.environ['COMITY_OUTPUT_REPORT']).write_text(f'patients\\n{round(217, rounding.DIGITS)}\\n')\n",
    "reviewed/rounding.py": "DIGITS = -1\n",
    "reviewed/rounding-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: rounding\nVersion: 1.0\n",
    "changed/rounding.py": "DIGITS = 0\n",
    "changed/rounding-1.1.dist-info/METADATA": "Metadata-Version: 2.1\nName: rounding\nVersion: 1.1\n",
}
"""The step's script, and two versions of a package that the script imports."""
SWTPM_ARGUMENTS = "socket --tpm2 --tpmstate dir=. --server type=unixio,path=tpm --flags startup-clear"


def demonstrate_attestation(stage: DemoState) -> None:
    story = stage.story
    institute = stage.cast.institute
    board = stage.cast.board
    folder = institute.place / REVIEWED
    run = str(uuid.uuid4())
    institute_options, board_options = (
        ("--home", member.home, "--coalition", REVIEWED) for member in (institute, board)
    )
    client, publisher = (
        stage.get_node(member).create_client().with_coalition(REVIEWED) for member in (institute, board)
    )
    decisions: list[dict[str, Any]] = []
    run_step = partial(_run_report_step, stage, folder, run)

    def report_decision(what: str, standing: str) -> None:
        poll_until(
            lambda: client.list_intents()[-1]["standing"] == standing,
            CONNECT_TIMEOUT_S,
            f"the report to be {standing}",
        )
        view: Any = client.get_intent(client.list_intents()[-1]["intent"])
        evidence: Any = (view["evidence"] or [{"tier": 0, "lines": []}])[0]
        decisions.append(evidence | {name: view[name] for name in ("intent", "outcome", "ask")})
        deciding = next((line["text"] for line in evidence["lines"] if line["deciding"]), "No evidence.")
        decision = f"{view['outcome']} at tier {evidence['tier']}, intent {view['intent'][:16]}"
        story.print_message(f"{what} -> {decision}. {deciding}")

    with story.track_phase(
        "attested", "The institute's report requires tier 1, which means code that the board recognizes"
    ):
        create_additional_coalition(stage, REVIEWED, institute, board, publisher=board.member)
        _write_report_project(institute, folder)
        stage.run_comity(institute, "node", "status", "--until", "all", *institute_options)
        run_step(PATH=str(folder))
        report_decision("`comity exec` runs with a Python interpreter that it cannot measure", "deferred")
        intent = decisions[0]["intent"]
        run_step()
        poll_until(
            lambda: bool(publisher.get_intent(intent)["evidence"]),
            CONNECT_TIMEOUT_S,
            "the board to receive the evidence",
        )
        values = stage.run_comity(board, "reference", "publish", "--from-intent", intent, *board_options)[
            "record"
        ]
        report_decision(
            "The step measures its environment, and the board publishes the measurements as reference values",
            "permitted",
        )
        run_step(PYTHONPATH="changed")
        report_decision(
            "Before the step starts, the `rounding` package changes from version 1.0 to 1.1", "deferred"
        )
        written_early = (folder / "report.csv").exists()
        with _run_software_tpm(stage) as attester:
            status = run_step(int(CONNECT_TIMEOUT_S), COMITY_ATTESTER=attester)
        report_decision(
            f"The step runs with version 1.0 again{', this time with swtpm' if attester else ''}", "permitted"
        )
        outcomes = [(decision["outcome"], decision["tier"]) for decision in decisions]
        checks = {
            "all attempts used the same intent": {decision["intent"] for decision in decisions} == {intent},
            "the step was deferred and then permitted, twice": outcomes == [("defer", 0), ("execute", 1)] * 2,
            "the step's code did not change": decisions[2].get("code_recognised") is True,
            "only the last attempt wrote the report": status == 0 and not written_early,
        }
        story.record_check(
            "evidence_decided", checks, records={"intent": intent, "values": values}, runs={"run": run}
        )
        if attester:
            _check_quote(stage, decisions[3])


def _write_report_project(institute: Organization, folder: Path) -> None:
    """Write `FILES` to `folder`, and add a link to the Python interpreter."""
    for name, text in FILES.items():
        for parent in (folder / name).parents[: name.count("/")]:
            institute.account.create_folder(parent)
        institute.account.write_file(folder / name, text.encode())
    # Outside its virtual environment, the interpreter sees different packages, which `comity exec` cannot measure.
    (folder / "python").symlink_to(sys.executable)


def _run_report_step(stage: DemoState, folder: Path, run: str, wait_s: int = 1, **variables: str) -> int:
    """Run `comity exec` in a new process, which measures its own code, and return the exit status."""
    institute = stage.cast.institute
    arguments = f"exec --intent report.toml --run {run} --wait {wait_s} -- python report.py".split()
    env = build_command_environment(institute) | {
        "COMITY_HOME": str(institute.home),
        "PYTHONPATH": "reviewed",
    }
    command = [get_program_path("comity"), *arguments]
    result = stage.supervisor.run(command, institute.account, env | variables, folder, COMMAND_TIMEOUT_S)
    if result.status not in (0, os.EX_TEMPFAIL):
        raise DemoError(f"`comity exec` exited with status {result.status}:\n{result.errors}")
    return result.status


def _check_quote(stage: DemoState, evidence: dict[str, Any]) -> None:
    """Print each check of the software TPM's quote, and confirm that the vendor check limits it to tier 1."""
    stage.story.print_message(
        "This TPM has no vendor certificate. The arrow marks the check that limits its tier:"
    )
    for line in evidence["lines"]:
        stage.story.print_command(f"{'->' if line['deciding'] else '  '} {line['check']}: {line['text']}")
    deciding = [line for line in evidence["lines"] if line["deciding"]]
    checks = {
        "the quote is rated tier 1": (evidence["type"], evidence["tier"]) == ("tpm2", 1),
        "the TPM is identified as a software TPM": any(
            line["check"] == "maker" and "software TPM" in line["text"] for line in deciding
        ),
        "the evidence is fresh": evidence["freshness"] == "fresh",
    }
    stage.story.record_check("software_tpm_quoted", checks, records={"ask": evidence["ask"]})


@contextmanager
def _run_software_tpm(stage: DemoState) -> Generator[str]:
    """Run swtpm as the institute's user. Yield the value for COMITY_ATTESTER, which is empty if swtpm is missing."""
    institute = stage.cast.institute
    swtpm = shutil.which("swtpm")
    if swtpm is None:
        stage.story.print_message("Skipping the TPM quote, because swtpm is not installed.")
        yield ""
        return
    folder = institute.place / REVIEWED
    env = build_command_environment(institute)
    command = build_lifeline_command(swtpm, *SWTPM_ARGUMENTS.split())
    log = institute.logs / "swtpm.log"
    running = stage.supervisor.start("swtpm", command, institute.account, env, folder, log)
    poll_until((folder / "tpm").exists, CONNECT_TIMEOUT_S, "swtpm to listen")
    yield "tpm2:tpm"
    stage.supervisor.stop([running])
