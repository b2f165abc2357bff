"""A sealed table in the Ethics Board's own folder: it opens under a permit, and not after the Board's dismissal."""

from __future__ import annotations

import sys
from typing import Final

from comity.protocol.exchange.sealing import MAGIC
from demo_main.founding import PURPOSE, issue_automation
from demo_main.nodes import MEET_S, until
from demo_main.organizations import Organization
from demo_main.processes import Finished
from demo_main.stage import Stage

ASSET: Final = "safety/events"
FILE: Final = "events.csv"
EVENTS: Final = "event,patients\nnausea,12\nfatigue,31\n"
_WRITE: Final = f"import os; open(os.environ['COMITY_OUTPUT_OUT'], 'w').write({EVENTS!r})"
_COUNT: Final = (
    "import os; rows = open(os.environ['COMITY_INPUT_EVENTS']).readlines()[1:];"
    " open(os.environ['COMITY_OUTPUT_OUT'], 'w').write(f'events\\n{len(rows)}\\n')"
)


def _exec(stage: Stage, who: Organization, plan: str, code: str, wait_s: int) -> Finished:
    """Run a command of an organization under a permit. `plan` has its inputs and outputs."""
    text = f'step = "safety"\npurpose = "{PURPOSE}"\n{plan}\nformat = "csv"\n'
    intent = who.account.file(who.place / "safety.toml", text.encode())
    words = ("exec", "--intent", intent, "--wait", str(wait_s), "--home", who.home)
    return stage.commands.run(who.account, who.place, "comity", *words, "--", sys.executable, "-c", code)


def _board_reads(stage: Stage, wait_s: int) -> Finished:
    source = f'[inputs.events]\nasset = "{stage.cast.south.member}/{ASSET}"\nfile = "{FILE}"\n'
    output = '[outputs.out]\nasset = "drafts/events"\nfile = "counted.csv"'
    return _exec(stage, stage.cast.board, source + output, _COUNT, wait_s)


def _keys_of_board(stage: Stage) -> list[object]:
    """The keys that Clinic South has given to the Ethics Board, by its records."""
    south, board = stage.cast.south, stage.cast.board
    return [
        key
        for key in stage.comity(south, "uses", ASSET, "--home", south.home)["keys"]
        if board.member in key["who"]
    ]


def seal(stage: Stage) -> None:
    """Clinic South writes a sealed table. The Ethics Board gets a copy, and opens it under a permit."""
    south, board, story = stage.cast.south, stage.cast.board, stage.story
    with story.phase(
        "sealed",
        "Clinic South seals (encrypts) its adverse events. The Ethics Board decrypts a copy under a permit",
    ):
        stage.comity(south, "node", "backup", "sealing.backup", "--home", south.home)
        issue_automation(stage, board)
        written = _exec(
            stage, south, f'[outputs.out]\nasset = "{ASSET}"\nfile = "{FILE}"', _WRITE, int(MEET_S)
        )
        for name in (FILE, f"{FILE}.comity") if written.status == 0 else ():
            board.account.file(board.place / name, (south.place / name).read_bytes())
        read = _board_reads(stage, int(MEET_S))
        copy = (board.place / FILE).read_bytes()
        story.say(
            f"The encrypted copy starts with {copy[: len(MAGIC)]!r}. The board's step exits with status"
            f" {read.status}."
        )
        story.claim(
            "sealed_opened",
            {
                "the copy is encrypted": copy.startswith(MAGIC) and b"nausea" not in copy,
                "the step read the table": read.status == 0
                and (board.place / "counted.csv").read_text() == "events\n2\n",
                "the key request was recorded": len(_keys_of_board(stage)) == 1,
            },
            records={"version": stage.node(south).client().get_lineage(ASSET)["target"]},
        )


def lock_out(stage: Stage) -> None:
    """The dismissed Ethics Board starts its node again. It still has the file, and gets no key for it."""
    south, board, story = stage.cast.south, stage.cast.board, stage.story
    with story.phase(
        "locked_out", "The dismissed Ethics Board comes back online and tries to decrypt its local copy"
    ):
        before, node = _keys_of_board(stage), stage.dismissed
        assert node is not None
        (board.place / "counted.csv").unlink()
        node.start()
        node.wait_until_ready()
        until(
            lambda: node.client().get_status()["epoch"] == stage.node(south).client().get_status()["epoch"],
            MEET_S,
            "the board to receive the new epoch",
        )
        read = _board_reads(stage, 0)
        node.kill()
        story.say(
            f"The board's step exits with status {read.status}:"
            f" {' '.join((read.output + read.errors).split())[:300]}"
        )
        story.claim(
            "dismissed_gets_no_key",
            {
                "the step did not run": read.status != 0 and not (board.place / "counted.csv").exists(),
                "the board did not receive a key": _keys_of_board(stage) == before,
                "the board's copy is still encrypted": (board.place / FILE).read_bytes().startswith(MAGIC),
            },
            records={"version": stage.node(south).client().get_lineage(ASSET)["target"]},
        )
