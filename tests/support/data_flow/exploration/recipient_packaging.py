"""Sends an episode's files in a ZIP file, with a manifest and a layout, and unpacks them as their recipient would."""

from __future__ import annotations

import csv
import io
import subprocess
import zipfile
from pathlib import Path

ZIP_NAME = "delivery.zip"
MANIFEST_NAME = "delivery.sha256"
ENTRY_LINES = (f'zip = "{ZIP_NAME}"', f'manifest = "{MANIFEST_NAME}"')
LAYOUT_LINE = 'layout = { separator = "|", quoting = "all", line_ending = "crlf" }'


def unpack_delivery(folder: Path) -> str:
    """Replace a delivery, if one has arrived, with its files in the default layout, and return its manifest."""
    archive = folder / ZIP_NAME
    manifest = folder / MANIFEST_NAME
    text = ""
    if manifest.exists():
        subprocess.run(["sha256sum", "--check", "--quiet", MANIFEST_NAME], cwd=folder, check=True)
        text = manifest.read_text()
        manifest.unlink()
    if archive.exists():
        with zipfile.ZipFile(archive) as members:
            for name in members.namelist():
                data = members.read(name)
                (folder / name).write_bytes(_convert_to_commas(data) if name.endswith(".csv") else data)
        archive.unlink()
    return text


def _convert_to_commas(data: bytes) -> bytes:
    output = io.StringIO()
    csv.writer(output).writerows(csv.reader(io.StringIO(data.decode(), newline=""), delimiter="|"))
    return output.getvalue().encode()
