"""Three organizations do what docs/coalitions.md says: real nodes, libp2p and Dagster."""

from __future__ import annotations

import json
import socket
from contextlib import ExitStack, closing
from pathlib import Path

import pandas as pd
import pytest

from comity.node.client import NodeClient
from houses import short_folder
from quick_terminal import QuickTerminal
from studies import eventually
from transcripts import Typed, steps_of, words_of

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "docs/coalitions.md"
WRITERS = {"definitions.py": "clinic", "study.toml": "institute", "study.cedar": "institute"}


def free_address() -> str:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{taken.getsockname()[1]}"


def test_three_organizations_do_what_the_page_says() -> None:
    page = PAGE.read_text()
    assert words_of(page) == {"ADDRESS", "MAIL", "REGISTRY"}
    with short_folder() as place, ExitStack() as stack:
        for name in ("clinic", "institute", "registry", "mail", "dagster"):
            (place / name).mkdir()
        who = {
            name: stack.enter_context(closing(QuickTerminal(place / name)))
            for name in ("clinic", "institute", "registry")
        }
        who["clinic"].type(f"export DAGSTER_HOME={place}/dagster")
        for step in steps_of(page):
            if not isinstance(step, Typed):
                (place / WRITERS[step.name] / step.name).write_text(step.text)
                continue
            command = step.command.replace("MAIL", str(place / "mail")).replace("ADDRESS", free_address())
            if "REGISTRY" in command:
                (row,) = json.loads(who["registry"].type("comity coalition list --json"))
                command = command.replace("REGISTRY", row["coalition"])
            step.require_shown(who[step.who].type(command))

        assert list(pd.read_pickle(place / "dagster/storage/released")) == ["days"]  # noqa: S301
        reader = NodeClient.of_home(place / "clinic/node", "reader").within("study")
        eventually(lambda: reader.lineage("released")["actuations"][0]["marks"])
        assert "--coalition NAME" in who["institute"].type("comity decision list --json", status=2)

        def stored(name: str) -> bytes:
            return b"".join(each.read_bytes() for each in (place / name / "node").glob("store*"))

        assert b"released" in stored("institute")
        assert b"patients" not in stored("institute")
        assert b"clinic.example" not in stored("registry")
        assert b"registry.example" not in stored("clinic")
