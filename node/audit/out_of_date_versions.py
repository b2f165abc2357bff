"""The versions in a report that a withdrawal has put out of date: who had them, and who confirmed their deletion."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Final

from comity.attestation.judgement.adverse import OUT_OF_DATE
from comity.node.audit.rows import FOUND_NO_FILE, GAVE_TABLE, Row

_FINDING: Final = re.compile(rf"\S+ {OUT_OF_DATE} actuation ([0-9a-f]{{16}})")
"""An entry of `found_since`, with the beginning of the version's id."""
_HAD: Final = ("execute", "restrict", "voted", "copied", "deleted")
"""The outcomes of rows whose member may have had the versions that they name."""


class OldVersions:
    """Collects them from rows, so that a stranger gets the same table."""

    def __init__(self) -> None:
        self._made: dict[str, tuple[str, str]] = {}
        self._had = defaultdict[str, set[str]](set)
        self._did = defaultdict[str, set[str]](set)

    def add(self, row: Row) -> None:
        for version in (match[1] for entry in row.found_since if (match := _FINDING.match(entry))):
            if row.outcome in _HAD and (row.outcome != "voted" or "refuse" not in " ".join(row.votes)):
                self._had[version].add(row.member)
            if row.outcome in _HAD and any(named.startswith(version) for named in row.versions):
                self._made[version] = row.asset, row.member
                # A fetch leaves no copy that the writer could delete.
                if GAVE_TABLE not in row.own_word:
                    self._did[f"{row.outcome}_copy" if row.recipient else row.outcome].add(version)
                if row.outcome == "deleted" and row.recipient and FOUND_NO_FILE not in row.text:
                    self._did["copied_copy"].add(version)
                if row.outcome == "copied":
                    self._had[version].add(row.recipient)

    def lines(self) -> list[tuple[str, str, str, str, str]]:
        """For each asset: its name, the number of versions, who had them, and the deletions of copies and own files."""
        of_asset = defaultdict[tuple[str, str], set[str]](set)
        for version in self._had:
            of_asset[self._made.get(version, ("versions that no row has made", ""))].add(version)
        table: list[tuple[str, str, str, str, str]] = []
        for (asset, writer), versions in sorted(of_asset.items()):
            had = sorted({"every member" if who == "*" else who for v in versions for who in self._had[v]})
            copied = versions & self._did["copied_copy"]
            gone, own = copied & self._did["deleted_copy"], len(versions & self._did["deleted"])
            copies = f"{len(gone)} of {len(copied)}" if copied else "none known"
            files = f"{own} of {len(versions)}, says {writer}" if own else f"0 of {len(versions)}"
            table.append((asset, str(len(versions)), ", ".join(had), copies, files))
        return table
