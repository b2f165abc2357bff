"""Tests reading the machine's boot ID, and the fallback when the ID is unavailable."""

from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from comity.node.store.lock import read_boot_id


def test_boot_id_is_stable_across_reads(tmp_path: Path) -> None:
    boot_id_file = tmp_path / "boot_id"
    boot_id_file.write_text("5ad24a60-7a4e-4a0e-b3a5-3a0d0e1f2c3b\n")
    with capture_logs() as lines:
        assert (
            read_boot_id(boot_id_file) == read_boot_id(boot_id_file) == "5ad24a60-7a4e-4a0e-b3a5-3a0d0e1f2c3b"
        )
    assert lines == []


@pytest.mark.parametrize(
    "content",
    [None, b"", b"\n", b"\xff" * 36, b"00000000"],
    ids=["hidden", "masked", "blank", "bytes", "short"],
)
def test_unknown_boot_id_never_matches_and_logs_file_path(tmp_path: Path, content: bytes | None) -> None:
    """Container engines hide a file of /proc by laying an empty one over it."""
    boot_id_file = tmp_path / "boot_id"
    if content is not None:
        boot_id_file.write_bytes(content)
    with capture_logs() as lines:
        assert read_boot_id(boot_id_file) != read_boot_id(boot_id_file)
    assert [(line["event"], line["log_level"], line["file"]) for line in lines] == [
        ("boot_unknown", "warning", str(boot_id_file))
    ] * 2
    assert all(line["detail"] for line in lines)
