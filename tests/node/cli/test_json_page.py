"""`docs/reference/json.md`: its tables are those of the types, and the commands print what the types say."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

import pytest

from answer_types import differences
from api_calls import equip, make, solo, step, submit
from audited import run
from comity.node.client.responses import IntentStatus
from manual.reference.json import PRINTED, page
from surface import fields_said


def test_the_page_has_every_standing_and_the_fields_of_every_command() -> None:
    standings = page().partition("## Intent statuses")[2].partition("\n## ")[0]
    assert set(re.findall(r"^\| `(\w+)` \|", standings, re.MULTILINE)) == {
        "standing",
        *get_args(IntentStatus),
    }
    assert all(fields_said(command) for command in PRINTED)


@pytest.mark.slow
async def test_the_commands_print_what_the_types_say(place: Path) -> None:
    async with solo(place) as house:
        await equip(house)
        made = await submit(house, step("plain/a", run="run-1"))
        await make(house, made, b"the bytes")
        await submit(house, step("pooled", run="run-2", wait_s=1))
        for command, *words in (
            ("intent list",),
            ("waiting",),
            ("why", "plain/a"),
            ("intent show", made.intent),
            ("decision show", made.permit),
            ("node status",),
            ("lineage show", "plain/a"),
            ("uses", "plain/a"),
        ):
            value = (await run(house, *command.split(), *words, "--json")).json
            rows = value if isinstance(value, list) else [value]
            assert rows
            assert [differences(PRINTED[command], row) for row in rows] == [[]] * len(rows), command
