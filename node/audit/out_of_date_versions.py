"""The versions in a report that a withdrawal has put out of date: who had them, and who confirmed their deletion."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Final

from comity.attestation.evaluation.adverse import OUT_OF_DATE
from comity.node.audit.rows import ReportRow, is_first_fetch
from comity.node.audit.wording import Wording

_FINDING: Final = re.compile(rf"\S+ {OUT_OF_DATE} actuation ([0-9a-f]{{16}})")
"""An entry of `found_since`, with the beginning of the version's id."""
_HAD: Final = ("execute", "restrict", "voted", "copied", "deleted")
"""The outcomes of rows whose member may have had the versions that they name."""


class OutOfDateVersions:
    """Collects them from rows, so that a stranger gets the same table."""

    def __init__(self, words: Wording) -> None:
        self._words = words
        self._made: dict[str, tuple[str, str]] = {}
        self._had = defaultdict[str, set[str]](set)
        self._did = defaultdict[str, set[str]](set)

    def add_row(self, row: ReportRow) -> None:
        for version in (match[1] for entry in row.found_since if (match := _FINDING.match(entry))):
            if row.outcome in _HAD and (row.outcome != "voted" or "refuse" not in " ".join(row.votes)):
                self._had[version].add(row.member)
            if row.outcome in _HAD and any(named.startswith(version) for named in row.versions):
                self._made[version] = row.asset, row.member
                # A fetch leaves no copy that the writer could delete.
                if not is_first_fetch(row, self._words):
                    self._did[f"{row.outcome}_copy" if row.recipient else row.outcome].add(version)
                # No column says whether a deletion found files, so the format's frozen phrase serves as the marker.
                had_files = self._words("row.found_no_file") not in row.text
                if row.outcome == "deleted" and row.recipient and had_files:
                    self._did["copied_copy"].add(version)
                if row.outcome == "copied":
                    self._had[version].add(row.recipient)

    def build_table(self) -> list[tuple[str, str, str, str, str]]:
        """For each asset: its name, the number of versions, who had them, and the deletions of copies and own files."""
        of_asset, words = defaultdict[tuple[str, str], set[str]](set), self._words
        for version in self._had:
            of_asset[self._made.get(version, (words("out_of_date.unknown_asset"), ""))].add(version)
        table: list[tuple[str, str, str, str, str]] = []
        for (asset, writer), versions in sorted(of_asset.items()):
            holders = (who for version in versions for who in self._had[version])
            had = sorted({words("name.every_member") if who == "*" else who for who in holders})
            copied = versions & self._did["copied_copy"]
            gone, own = copied & self._did["deleted_copy"], len(versions & self._did["deleted"])
            copies = words(
                "out_of_date.fraction" if copied else "out_of_date.no_copies",
                part=len(gone),
                total=len(copied),
            )
            files = words(
                "out_of_date.reported_fraction" if own else "out_of_date.fraction",
                part=own,
                total=len(versions),
                writer=writer,
            )
            table.append((asset, str(len(versions)), ", ".join(had), copies, files))
        return table
