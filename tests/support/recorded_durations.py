"""Reads and updates `tests/durations.json`, the measured cost of each slow test, for `scripts/record-durations`.

A test's cost is its elapsed time in the full suite, plus an equal share of the time that its shared fixtures took to
set up. Quick tests aren't recorded, because the landing tier includes all of them.
"""

from __future__ import annotations

import json
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from run_journal import JOURNAL, read_journal

DURATIONS = Path("tests/durations.json")
"""The file's path, relative to the repository root."""
NOISE_FACTOR = 2.0
"""A duration is replaced only if it changes by more than this factor, so that noise doesn't alter the tier."""
PRECISION_S = 0.01


def read_durations(root: Path) -> dict[str, float]:
    """Return the recorded seconds by test ID, or an empty dictionary if no durations have been recorded."""
    path = root / DURATIONS
    if not path.exists():
        return {}
    durations = {}
    for file, tests in json.loads(path.read_text(encoding="utf-8")).items():
        for name, seconds in tests.items():
            durations[f"{file}::{name}"] = seconds
    return durations


def write_durations(root: Path, durations: Mapping[str, float]) -> None:
    by_file = defaultdict(dict)
    for test, seconds in durations.items():
        file, _, name = test.partition("::")
        by_file[file][name] = seconds
    (root / DURATIONS).write_text(json.dumps(by_file, indent=1, sort_keys=True) + "\n", encoding="utf-8")


def compute_durations(entries: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """Return the cost of each slow test that passed, according to a journal's entries."""
    passed = {entry["test"]: entry for entry in entries if entry["outcome"] == "passed"}
    setup_seconds = Counter()
    for entry in passed.values():
        for fixture, seconds in entry["shared_fixtures"].items():
            setup_seconds[_get_file(entry["test"]), fixture] += seconds
    users = Counter()
    for entry in passed.values():
        users.update((_get_file(entry["test"]), fixture) for fixture in entry["shared_fixtures"])
    durations = {}
    for test, entry in passed.items():
        if entry["slow"]:
            keys = [(_get_file(test), fixture) for fixture in entry["shared_fixtures"]]
            seconds = entry["seconds"] + sum(setup_seconds[key] / users[key] for key in keys)
            durations[test] = max(round(seconds, 2), PRECISION_S)
    return durations


def update_durations(root: Path) -> str:
    """Merge the journal's durations into the file, forget deleted tests, and return a summary."""
    measured = compute_durations(read_journal(root / JOURNAL))
    durations = _drop_deleted_tests(root, read_durations(root))
    changed = 0
    for test, seconds in measured.items():
        recorded = durations.get(test)
        if recorded is None or not recorded / NOISE_FACTOR <= seconds <= recorded * NOISE_FACTOR:
            durations[test] = seconds
            changed += 1
    write_durations(root, durations)
    return f"The last run measured {len(measured)} of {len(durations)} slow tests. Changes to {DURATIONS}: {changed}."


def _drop_deleted_tests(root: Path, durations: Mapping[str, float]) -> dict[str, float]:
    sources = {}
    for file in {_get_file(test) for test in durations}:
        path = root / file
        sources[file] = path.read_text(encoding="utf-8") if path.exists() else ""
    remaining = {}
    for test, seconds in durations.items():
        function = test.partition("[")[0].rpartition("::")[2]
        if function in sources[_get_file(test)]:
            remaining[test] = seconds
    return remaining


def _get_file(test: str) -> str:
    return test.partition("::")[0]


if __name__ == "__main__":
    if not read_journal(JOURNAL):
        sys.exit("No durations have been measured in this clone. To measure them, run: scripts/test --all")
    sys.stdout.write(update_durations(Path()) + "\n")
