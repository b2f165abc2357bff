"""Tests that the recovery procedures use valid `comity` commands, and that backup and restore work as documented."""

from __future__ import annotations

import shlex

import pytest

from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from doc_commands import extract_commands, find_invalid_commands
from in_process_nodes import create_coalition, create_short_temp_dir
from memory_coalition import NORTH
from system_tools import ROOT

PAGE = (ROOT / "docs/recovery.md").read_text() + (ROOT / "docs/node-reference.md").read_text()


def read_section(heading: str) -> str:
    return PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


@pytest.mark.parametrize(
    "heading", ["Back up", "Restore", "Disk was reverted to an earlier state", "Lost key", "Stolen key"]
)
def test_each_recovery_section_has_valid_commands(heading: str) -> None:
    assert extract_commands(read_section(heading))
    assert find_invalid_commands(read_section(heading)) == []


def test_operate_docs_link_to_recovery_docs() -> None:
    assert "(recovery.md#back-up)" in (ROOT / "docs/operate.md").read_text()


def test_backup_and_restore_work_as_documented() -> None:
    with create_short_temp_dir() as directory:
        old = create_coalition(directory, (NORTH,))[NORTH]
        new = NodeDirectory(directory / "new")
        substitutions = {
            "/backups/comity.backup": directory / "backup",
            "DIR": new.path,
            "FILE": old.get_key_path("organization"),
        }

        def run(line: str, *more: object) -> str:
            return run_comity(
                *(substitutions.get(word, word) for word in shlex.split(line)[1:]), *more
            ).output

        run(extract_commands(read_section("Back up"))[0], "--home", old.path)
        restore, doctor, confirm = extract_commands(read_section("Restore"))[:3]
        run(restore)
        assert "comity node restore --confirm" in run(doctor)
        run(confirm)
        assert "comity node restore --confirm" not in run(doctor)
        new.get_key_path("node").unlink()
        run(extract_commands(read_section("Lost key"))[-1], "--home", new.path)
        assert "ERROR" not in run(doctor)
