"""One intent gets other answers as its evidence changes. Then a software TPM signs the evidence."""

from __future__ import annotations

import os
import shutil
import sys
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from comity.node.dev.lifeline import build_lifeline_command
from demo_main.commands import COMMAND_S, program
from demo_main.founding import found_further
from demo_main.nodes import MEET_S, program_environment, until
from demo_main.processes import DemoError
from demo_main.stage import Stage

REVIEWED = "reviewed"
"""A further coalition, because a publisher would give tier 0 to all other code of the study."""
FILES = {
    "report.py": "import os, pathlib, rounding\n"
    "pathlib.Path(os.environ['COMITY_OUTPUT_REPORT']).write_text(f'patients\\n{round(217, rounding.DIGITS)}\\n')\n",
    "reviewed/rounding.py": "DIGITS = -1\n",
    "reviewed/rounding-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: rounding\nVersion: 1.0\n",
    "changed/rounding.py": "DIGITS = 0\n",
    "changed/rounding-1.1.dist-info/METADATA": "Metadata-Version: 2.1\nName: rounding\nVersion: 1.1\n",
}
"""The step, and two versions of a package that it imports."""
SWTPM = "socket --tpm2 --tpmstate dir=. --server type=unixio,path=tpm --flags startup-clear"


def attest(stage: Stage) -> None:
    story, institute, board = stage.story, stage.cast.institute, stage.cast.board
    folder, run = institute.place / REVIEWED, str(uuid.uuid4())
    here, there = (("--home", member.home, "--coalition", REVIEWED) for member in (institute, board))
    client, publisher = (
        stage.node(member).client().with_coalition(REVIEWED) for member in (institute, board)
    )
    answers: list[dict[str, Any]] = []

    def step(wait_s: int = 1, **variables: str) -> int:
        """Run `comity exec` in a new process, which measures itself. Returns its status."""
        words = f"exec --intent report.toml --run {run} --wait {wait_s} -- python report.py".split()
        env = program_environment(institute) | {"COMITY_HOME": str(institute.home), "PYTHONPATH": "reviewed"}
        command = [program("comity"), *words]
        done = stage.supervisor.run(command, institute.account, env | variables, folder, COMMAND_S)
        if done.status not in (0, os.EX_TEMPFAIL):
            raise DemoError(f"`comity exec` exited with status {done.status}:\n{done.errors}")
        return done.status

    def tell(what: str, standing: str) -> None:
        until(
            lambda: client.list_intents()[-1]["standing"] == standing, MEET_S, f"the report to be {standing}"
        )
        view: Any = client.get_intent(client.list_intents()[-1]["intent"])
        evidence: Any = (view["evidence"] or [{"tier": 0, "lines": []}])[0]
        answers.append(evidence | {name: view[name] for name in ("intent", "outcome", "ask")})
        deciding = next((line["text"] for line in evidence["lines"] if line["deciding"]), "No evidence.")
        answer = f"{view['outcome']} at tier {evidence['tier']}, intent {view['intent'][:16]}"
        story.say(f"{what} -> {answer}. {deciding}")

    with story.phase(
        "attested", "The institute's report requires tier 1, which means code that the board recognizes"
    ):
        found_further(stage, REVIEWED, institute, board, publisher=board.member)
        for name, text in FILES.items():
            for parent in (folder / name).parents[: name.count("/")]:
                institute.account.folder(parent)
            institute.account.file(folder / name, text.encode())
        # Outside of its environment the interpreter has other packages, which `comity exec` cannot measure.
        (folder / "python").symlink_to(sys.executable)
        stage.comity(institute, "node", "status", "--until", "all", *here)
        step(PATH=str(folder))
        tell("`comity exec` runs with a Python interpreter that it cannot measure", "deferred")
        intent = answers[0]["intent"]
        step()
        until(
            lambda: bool(publisher.get_intent(intent)["evidence"]),
            MEET_S,
            "the board to receive the evidence",
        )
        values = stage.comity(board, "reference", "publish", "--from-intent", intent, *there)["record"]
        tell(
            "The step measures its environment, and the board publishes the measurements as reference values",
            "permitted",
        )
        step(PYTHONPATH="changed")
        tell("Before the step starts, the `rounding` package changes from version 1.0 to 1.1", "deferred")
        early = (folder / "report.csv").exists()
        with _software_tpm(stage) as attester:
            status = step(int(MEET_S), COMITY_ATTESTER=attester)
        tell(
            f"The step runs with version 1.0 again{', this time with swtpm' if attester else ''}", "permitted"
        )
        outcomes = [(answer["outcome"], answer["tier"]) for answer in answers]
        seen = {
            "all attempts used the same intent": {answer["intent"] for answer in answers} == {intent},
            "the step was deferred and then permitted, twice": outcomes == [("defer", 0), ("execute", 1)] * 2,
            "the step's code did not change": answers[2].get("code_recognised") is True,
            "only the last attempt wrote the report": status == 0 and not early,
        }
        story.claim("evidence_decided", seen, records={"intent": intent, "values": values}, runs={"run": run})
        if attester:
            _check_quote(stage, answers[3])


def _check_quote(stage: Stage, evidence: dict[str, Any]) -> None:
    """Print each check of the software TPM's quote, and confirm that the vendor check limits it to tier 1."""
    stage.story.say("This TPM has no vendor certificate. The arrow marks the check that limits its tier:")
    for line in evidence["lines"]:
        stage.story.show(f"{'->' if line['deciding'] else '  '} {line['check']}: {line['text']}")
    deciding = [line for line in evidence["lines"] if line["deciding"]]
    seen = {
        "the quote is rated tier 1": (evidence["type"], evidence["tier"]) == ("tpm2", 1),
        "the TPM is identified as a software TPM": any(
            line["check"] == "maker" and "software TPM" in line["text"] for line in deciding
        ),
        "the evidence is fresh": evidence["freshness"] == "fresh",
    }
    stage.story.claim("software_tpm_quoted", seen, records={"ask": evidence["ask"]})


@contextmanager
def _software_tpm(stage: Stage) -> Generator[str]:
    """Run swtpm as the institute. Yields the value for COMITY_ATTESTER, which is empty without swtpm."""
    institute, swtpm = stage.cast.institute, shutil.which("swtpm")
    if swtpm is None:
        stage.story.say("Skipping the TPM quote, because swtpm is not installed.")
        yield ""
        return
    folder, env = institute.place / REVIEWED, program_environment(institute)
    command, log = build_lifeline_command(swtpm, *SWTPM.split()), institute.logs / "swtpm.log"
    running = stage.supervisor.start("swtpm", command, institute.account, env, folder, log)
    until((folder / "tpm").exists, MEET_S, "swtpm to listen")
    yield "tpm2:tpm"
    stage.supervisor.end([running])
