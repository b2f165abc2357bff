"""Tests the procedures in `docs/coalition-reference.md` with real nodes, libp2p, and Dagster."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack, closing
from pathlib import Path

import pandas as pd
import pytest

from comity.node.client import NodeClient
from example_project import read_example_definitions
from in_process_nodes import create_short_temp_dir
from join_walkthrough import FINGERPRINT, REGISTRY, JoinWalkthrough
from manual_sections import read_section
from ports import find_free_ports
from quick_terminal import QuickTerminal
from study_coalitions import wait_until_truthy
from transcripts import DocumentedCommand, iter_page_steps

pytestmark = pytest.mark.slow

CREATE = read_section("coalition-reference.md", "Create a coalition with files")
TRANSFER = read_section("coalition-reference.md", "Transfer data between coalitions")
SENT = re.compile(r"\b(clinic|institute|registry|ministry|coalition|second)\.toml|\bexport\.bundle")
"""The files that the organizations send each other."""
BEFORE = """\
```console
each$ comity init MEMBER --open --listen ADDRESS
clinic$ comity node start
clinic$ cp node/card.toml clinic.toml
institute$ cp node/card.toml institute.toml
```
"""
AFTERWARDS = """\
```console
institute$ comity intent list --coalition study
clinic.example/partner_export
clinic$ comity lineage export partner_export --coalition study --out export.bundle
institute$ comity coalition roots --coalition study --out study-roots.toml
institute$ comity verify export.bundle --roots study-roots.toml --verbose
Level: re-judged
clinic.example/partner_export is also derived from data outside this coalition.
clinic$ comity lineage show partner_export --coalition study
clinic.example/partner_export
clinic.example/patients
clinic$ comity invalidate patients --check row_count_wrong
registry$ comity init registry.example
registry$ cp node/card.toml registry.toml
institute$ cp ../clinic/study.toml .
institute$ comity coalition new --name registry --card node/card.toml --card registry.toml \
    --taxonomy comity/taxonomy.toml --policy study.toml --out second.toml
registry$ comity coalition sign second.toml
registry$ comity coalition join second.toml
registry$ comity node start
institute$ comity coalition join second.toml
institute$ comity node status --coalition registry --until all
institute$ comity coalition list
institute.example
registry
study
clinic$ comity transition publish --coalition study --type cross --to SECOND --asset institute.example/partner_export
institute$ comity coalition leave --coalition registry --immediately
has left registry.
```
"""
"""The proof for outsiders, an internal version that is invalidated, and a second study."""


MINISTRY = """\
```console
ministry$ comity init ministry.example
ministry$ cp node/card.toml ministry.toml
```
"""


def run_page_steps(text: str, operators: dict[str, QuickTerminal], mail_dir: Path) -> None:
    fingerprint = ""
    for step in iter_page_steps(text):
        if not isinstance(step, DocumentedCommand):
            (operators["clinic"].folder / step.name).write_text(step.text)
            continue
        for name in ("clinic", "institute") if step.who == "each" else (step.who,):
            if step.command == "comity node start --detach" and operators[name].nodes:
                continue
            command = SENT.sub(rf"{mail_dir}/\g<0>", step.command).replace("FINGERPRINT", fingerprint)
            command = command.replace("MEMBER", f"{name}.example")
            command = command.replace("ADDRESS", f"127.0.0.1:{find_free_ports(1)[0]}")
            for word, member, coalition_name in (
                ("SECOND", "registry", "registry"),
                ("ALLIANCE", "clinic", "alliance"),
            ):
                if word in command:
                    rows = json.loads(operators[member].type("comity coalition list --json"))
                    (coalition_id,) = [row["coalition"] for row in rows if row["name"] == coalition_name]
                    command = command.replace(word, coalition_id)
            output = operators[name].type(command)
            step.assert_output_matches(output)
            if "coalition sign" in command:
                (fingerprint,) = FINGERPRINT.findall(output)


def test_coalition_guides_work_as_documented() -> None:
    with create_short_temp_dir() as directory, ExitStack() as stack:
        for name in ("clinic", "institute", "registry", "ministry", "mail", "dagster"):
            (directory / name).mkdir()
        operators = {
            name: stack.enter_context(
                closing(
                    QuickTerminal(directory / name, exported=[f"export COMITY_HOME={directory}/{name}/node"])
                )
            )
            for name in ("clinic", "institute", "registry", "ministry")
        }
        operators["clinic"].type(f"export DAGSTER_HOME={directory}/dagster")
        (directory / "clinic/definitions.py").write_text(read_example_definitions())
        run_page_steps(BEFORE + CREATE + AFTERWARDS, operators, directory / "mail")

        assert list(pd.read_pickle(directory / "dagster/storage/partner_export")) == ["days"]  # noqa: S301
        reader = NodeClient.from_directory(directory / "clinic/node", "reader").with_coalition("study")
        wait_until_truthy(lambda: reader.get_lineage("partner_export")["actuations"][0]["marks"])
        assert "--coalition NAME" in operators["institute"].type("comity decision list --json", status=2)

        def read_store_bytes(name: str) -> bytes:
            return b"".join(path.read_bytes() for path in (directory / name / "node").glob("store*"))

        assert b"partner_export" in read_store_bytes("institute")
        assert b"patients" not in read_store_bytes("institute")
        assert b"clinic.example" not in read_store_bytes("registry")
        assert b"registry.example" not in read_store_bytes("clinic")

        # The registry joins the first study, too, with the node that it has from `comity init`.
        registry_operator = operators["registry"]
        registry_operator.type("comity coalition leave --coalition registry --immediately")
        registry_operator.close()
        (directory / "mail/later").mkdir()
        JoinWalkthrough(
            registry_operator,
            registry_operator.folder / "node",
            operators["clinic"],
            [operators["institute"]],
            directory / "mail/later",
        ).run_guide()
        wait_until_truthy(lambda: REGISTRY in {row["member"] for row in reader.list_intents()})

        (directory / "mail/coalition.toml").unlink()
        (directory / "mail/export.bundle").unlink()
        run_page_steps(MINISTRY + TRANSFER, operators, directory / "mail")
        assert b"partner_export" not in read_store_bytes("ministry")
