"""The doctor's check of copies that runs have made for partners because of a wildcard."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from comity.node.home.copy_notes import Note
from comity.node.home.owner_files import read_file
from comity.node.maintenance.doctor_findings import DoctorFinding, Examination, ok, warning
from comity.protocol.errors import ConfigError

NOTE_BYTES_MAX: Final = 65_536
"""A note names one asset, two paths and the data classes."""


def published(examined: Examination) -> Iterator[DoctorFinding]:
    """Warn of assets that partners can read only because a wildcard in `publish` matches them."""
    found = False
    for path in sorted(examined.home.given_away.glob("*.json")):
        try:
            note = msgspec.json.decode(read_file(path, NOTE_BYTES_MAX)[0], type=Note)
        except (ConfigError, msgspec.DecodeError) as exc:
            found = True
            yield warning("published", f"a note of what partners can read is damaged: {path}: {exc}")
            continue
        if note.removed:
            continue
        found = True
        classes = f"data class {', '.join(note.data_classes)}: " if note.data_classes else ""
        said = (
            f"{classes}partners can read {note.copy}, because `publish` has the wildcard {note.wildcard!r}."
            " If they may, name the asset in `publish` and materialize it again."
            " If they may not, take the wildcard out of `publish` and remove the copy"
        )
        if note.is_elsewhere:
            said += f". This check cannot look there: when the copy is removed, delete {path}"
        yield warning("published", said, about=note.asset)
    if not found:
        yield ok("published", "no wildcard in `publish` has given an asset to partners")
