"""Summarizes the versions in an audit report that are out of date because a person withdrew consent.

The summary shows who had each asset's versions, and who confirmed deleting them.
"""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Final

from comity.attestation.evaluation.adverse import OUT_OF_DATE
from comity.node.audit.rows import ReportRow, is_first_fetch
from comity.node.audit.wording import Wording

_FINDING_PATTERN: Final = re.compile(rf"\S+ {OUT_OF_DATE} actuation ([0-9a-f]{{16}})")
"""Matches an out-of-date entry in `found_since`, and captures the prefix of the version's ID."""
_POSSESSION_OUTCOMES: Final = ("execute", "restrict", "voted", "copied", "deleted")
"""The row outcomes which indicate that the row's member may have had the versions that the row refers to."""


class OutOfDateVersions:
    """A collector of the asset versions in an audit report that are affected by a withdrawal of consent.

    It reads only the report's rows, so an outside verifier can rebuild the same table.
    """

    def __init__(self, wording: Wording) -> None:
        self._wording = wording
        self._asset_and_writer: dict[str, tuple[str, str]] = {}
        self._holders = defaultdict[str, set[str]](set)
        self._versions_by_event = defaultdict[str, set[str]](set)

    def add_row(self, row: ReportRow) -> None:
        for version in (match[1] for entry in row.found_since if (match := _FINDING_PATTERN.match(entry))):
            if row.outcome in _POSSESSION_OUTCOMES and (
                row.outcome != "voted" or "refuse" not in " ".join(row.votes)
            ):
                self._holders[version].add(row.member)
            if row.outcome in _POSSESSION_OUTCOMES and any(
                version_id.startswith(version) for version_id in row.versions
            ):
                self._asset_and_writer[version] = row.asset, row.member
                # When a partner fetches a version, no copy is created that the writer could delete.
                if not is_first_fetch(row, self._wording):
                    self._versions_by_event[f"{row.outcome}_copy" if row.recipient else row.outcome].add(
                        version
                    )
                # No column says whether a deletion found files, so the format's frozen phrase serves as the marker.
                had_files = self._wording("row.found_no_file") not in row.text
                if row.outcome == "deleted" and row.recipient and had_files:
                    self._versions_by_event["copied_copy"].add(version)
                if row.outcome == "copied":
                    self._holders[version].add(row.recipient)

    def build_table(self) -> list[tuple[str, str, str, str, str]]:
        """Return a table row for each asset that has out-of-date versions.

        The columns are the asset's name, the number of versions, who had them, how many copies were deleted, and how
        many of the writer's own files were deleted.
        """
        versions_by_asset = defaultdict[tuple[str, str], set[str]](set)
        wording = self._wording
        for version in self._holders:
            versions_by_asset[
                self._asset_and_writer.get(version, (wording("out_of_date.unknown_asset"), ""))
            ].add(version)
        table: list[tuple[str, str, str, str, str]] = []
        for (asset, writer), versions in sorted(versions_by_asset.items()):
            holders = (holder for version in versions for holder in self._holders[version])
            holder_names = sorted(
                {wording("name.every_member") if holder == "*" else holder for holder in holders}
            )
            copied = versions & self._versions_by_event["copied_copy"]
            deleted_copies = copied & self._versions_by_event["deleted_copy"]
            own_deletions = len(versions & self._versions_by_event["deleted"])
            copies = wording(
                "out_of_date.fraction" if copied else "out_of_date.no_copies",
                part=len(deleted_copies),
                total=len(copied),
            )
            files = wording(
                "out_of_date.reported_fraction" if own_deletions else "out_of_date.fraction",
                part=own_deletions,
                total=len(versions),
                writer=writer,
            )
            table.append((asset, str(len(versions)), ", ".join(holder_names), copies, files))
        return table
