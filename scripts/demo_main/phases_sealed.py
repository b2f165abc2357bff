"""Demo phases in which the Ethics Board can decrypt a sealed table under a permit, but not after its dismissal."""

from __future__ import annotations

import sys
from typing import Final

from comity.protocol.exchange.sealing import MAGIC
from demo_main.founding import PURPOSE, issue_automation_credential
from demo_main.nodes import CONNECT_TIMEOUT_S, poll_until
from demo_main.organizations import Organization
from demo_main.processes import ProcessResult
from demo_main.stage import DemoState

ASSET: Final = "safety/events"
FILE: Final = "events.csv"
EVENTS: Final = "event,patients\nnausea,12\nfatigue,31\n"
_WRITE_SCRIPT: Final = f"import os; open(os.environ['COMITY_OUTPUT_OUT'], 'w').write({EVENTS!r})"
_COUNT_SCRIPT: Final = (
    "import os; rows = open(os.environ['COMITY_INPUT_EVENTS']).readlines()[1:];"
    " open(os.environ['COMITY_OUTPUT_OUT'], 'w').write(f'events\\n{len(rows)}\\n')"
)


def _run_comity_exec(stage: DemoState, who: Organization, plan: str, code: str, wait_s: int) -> ProcessResult:
    """Run Python `code` with `comity exec` as an organization. `plan` is TOML that declares the inputs and outputs."""
    text = f'step = "safety"\npurpose = "{PURPOSE}"\n{plan}\nformat = "csv"\n'
    intent = who.account.write_file(who.place / "safety.toml", text.encode())
    arguments = ("exec", "--intent", intent, "--wait", str(wait_s), "--home", who.home)
    return stage.commands.run(who.account, who.place, "comity", *arguments, "--", sys.executable, "-c", code)


def _read_table_as_board(stage: DemoState, wait_s: int) -> ProcessResult:
    source = f'[inputs.events]\nasset = "{stage.cast.south.member}/{ASSET}"\nfile = "{FILE}"\n'
    output = '[outputs.out]\nasset = "drafts/event_count"\nfile = "counted.csv"'
    return _run_comity_exec(stage, stage.cast.board, source + output, _COUNT_SCRIPT, wait_s)


def _list_keys_given_to_board(stage: DemoState) -> list[object]:
    """Return the decryption keys that Clinic South has recorded as given to the Ethics Board."""
    south = stage.cast.south
    board = stage.cast.board
    return [
        key
        for key in stage.run_comity(south, "uses", ASSET, "--home", south.home)["keys"]
        if board.member in key["who"]
    ]


def seal_and_share_table(stage: DemoState) -> None:
    """Have Clinic South write a sealed table, and the Ethics Board decrypt a copy of it under a permit."""
    south = stage.cast.south
    board = stage.cast.board
    story = stage.story
    with story.track_phase(
        "sealed",
        "Clinic South seals (encrypts) its adverse events. The Ethics Board decrypts a copy under a permit",
    ):
        stage.run_comity(south, "node", "backup", "sealing.backup", "--home", south.home)
        issue_automation_credential(stage, board)
        write_result = _run_comity_exec(
            stage,
            south,
            f'[outputs.out]\nasset = "{ASSET}"\nfile = "{FILE}"',
            _WRITE_SCRIPT,
            int(CONNECT_TIMEOUT_S),
        )
        for name in (FILE, f"{FILE}.comity") if write_result.status == 0 else ():
            board.account.write_file(board.place / name, (south.place / name).read_bytes())
        read_result = _read_table_as_board(stage, int(CONNECT_TIMEOUT_S))
        copy = (board.place / FILE).read_bytes()
        story.print_message(
            f"The encrypted copy starts with {copy[: len(MAGIC)]!r}. The board's step exits with status"
            f" {read_result.status}."
        )
        story.record_check(
            "sealed_opened",
            {
                "the copy is encrypted": copy.startswith(MAGIC) and b"nausea" not in copy,
                "the step read the table": read_result.status == 0
                and (board.place / "counted.csv").read_text() == "events\n2\n",
                "the key request was recorded": len(_list_keys_given_to_board(stage)) == 1,
            },
            records={"version": stage.get_node(south).create_client().get_lineage(ASSET)["target"]},
        )


def check_dismissed_board_gets_no_key(stage: DemoState) -> None:
    """Restart the dismissed Ethics Board's node, and check that it cannot get the key for its copy of the table."""
    south = stage.cast.south
    board = stage.cast.board
    story = stage.story
    with story.track_phase(
        "locked_out", "The dismissed Ethics Board comes back online and tries to decrypt its local copy"
    ):
        before = _list_keys_given_to_board(stage)
        node = stage.dismissed
        assert node is not None
        (board.place / "counted.csv").unlink()
        node.start()
        node.wait_until_ready()
        poll_until(
            lambda: (
                node.create_client().get_status()["epoch"]
                == stage.get_node(south).create_client().get_status()["epoch"]
            ),
            CONNECT_TIMEOUT_S,
            "the board to receive the new epoch",
        )
        read_result = _read_table_as_board(stage, 0)
        node.kill()
        story.print_message(
            f"The board's step exits with status {read_result.status}:"
            f" {' '.join((read_result.output + read_result.errors).split())[:300]}"
        )
        story.record_check(
            "dismissed_gets_no_key",
            {
                "the step did not run": read_result.status != 0
                and not (board.place / "counted.csv").exists(),
                "the board did not receive a key": _list_keys_given_to_board(stage) == before,
                "the board's copy is still encrypted": (board.place / FILE).read_bytes().startswith(MAGIC),
            },
            records={"version": stage.get_node(south).create_client().get_lineage(ASSET)["target"]},
        )
