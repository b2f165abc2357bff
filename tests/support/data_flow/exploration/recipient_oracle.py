"""Checks the files that arrive in recipients' directories, and compares them with the node's attempts."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import combinations
from pathlib import Path

from comity.node.client.recipient_schemas import Attempt
from data_flow.exploration.expectations import ExportOracle
from data_flow.exploration.layout import PURPOSES, UNLISTED_COLUMN, Layout
from data_flow.exploration.recipient_packaging import ZIP_NAME
from data_flow.exploration.recipient_runner import Contract
from data_flow.oracle import PSEUDONYM
from data_flow.stores import read_rows
from file_contents import extract_searchable_text


class RecipientOracle:
    """Checks what each recipient gets, whatever a command has reported.

    Attributes:
        arrivals: how many files have arrived with each recipient's key, path, and number of rows. It omits the files
            whose attempts a restore has lost.
    """

    def __init__(self, layout: Layout, export: ExportOracle):
        self.layout = layout
        self.export = export
        self.expect = export.oracle.expect
        self.arrivals = Counter[tuple[str, str, int]]()
        self._pseudonyms = defaultdict[str, set[str]](set)

    def check_directories(self, contracts: Mapping[str, Contract]) -> int:
        """Check the files of one run, and return their number. The recipients have collected all earlier files."""
        count = 0
        for role in PURPOSES:
            for file in self.layout.get_recipient_file(role).parent.iterdir():
                self._check_file(role, contracts.get(role), file)
                count += 1
        for one, other in combinations(self._pseudonyms, 2):
            common = self._pseudonyms[one] & self._pseudonyms[other]
            self.expect(not common, "two recipients have the same pseudonyms", f"{one} and {other}", common)
        return count

    def _check_file(self, role: str, contract: Contract | None, file: Path) -> None:
        location = f"the directory for {role}"
        text = extract_searchable_text(file)
        rows = read_rows(file)
        self.export.check_text(text, location)
        self._pseudonyms[role].update(PSEUDONYM.findall(text))
        self.arrivals[self.layout.get_recipient(role), str(file), len(rows)] += 1
        is_active = contract is not None and contract.state == "active"
        if not self.expect(is_active, "a file arrives without a current contract", location, file):
            return
        export = "export" if UNLISTED_COLUMN in text else "roster"
        is_own = file == self.layout.get_recipient_file(role) and export == contract.export
        self.expect(is_own, "a recipient gets another file than its export", location, f"{export} in {file}")

    def check_manifests(self, manifests: Mapping[str, str]) -> None:
        """Check that each manifest has no protected value, and names only its recipient's file and columns."""
        for role, text in manifests.items():
            location = f"the manifest for {role}"
            self.export.check_text(text, location)
            file = self.layout.get_recipient_file(role)
            for line in text.splitlines()[:-1]:
                facts = json.loads(line.removeprefix("#"))
                rows = read_rows(file)
                columns = list(rows[0]) if rows else facts["columns"]
                expected = {
                    "file": file.name,
                    "rows": len(rows),
                    "columns": columns,
                    "record": facts["record"],
                }
                self.expect(facts == expected, "a manifest differs from its file", location, line)

    def check_attempts(self, attempts: Iterable[Attempt]) -> None:
        """Check that each file is a delivered or unconfirmed attempt, and that each delivered one has arrived."""
        counts = defaultdict[str, Counter](Counter)
        for attempt in attempts:
            path = attempt.destination.removeprefix("file://")
            # The recipient has unpacked its ZIP file.
            path = path.replace(ZIP_NAME, self.layout.get_recipient_file(PURPOSES[0]).name)
            counts[attempt.status][attempt.recipient, path, attempt.rows] += 1
        unknown = self.arrivals - counts["delivered"] - counts["unconfirmed"]
        self.expect(not unknown, "a file has no attempt", "the node", f"{unknown} is not in {dict(counts)}")
        missing = counts["delivered"] - self.arrivals
        self.expect(not missing, "a delivered file never arrived", "the node", missing)
