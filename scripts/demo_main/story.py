"""Prints the demo's progress, and tracks its checks and the records and runs that support them."""

from __future__ import annotations

import sys
import textwrap
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TextIO

WIDTH: Final = 110
INDENT: Final = "          "
REQUIRED_CHECKS: Final = (
    "homes_private",
    "executed",
    "decided_at_home",
    "restricted",
    "launched_by_daemon",
    "ticket_required",
    "second_run_refused",
    "staged_write_discarded",
    "models_decided",
    "held_run_released",
    "deferred_then_executed",
    "change_deferred",
    "reviewed_code_ran",
    "result_approved",
    "curves_equal",
    "owners_released",
    "worked_without_home",
    "agent_admitted",
    "agent_refused",
    "agent_queried",
    "agent_narrowed",
    "agent_suspended",
    "agent_resumed",
    "preview_apart",
    "bundle_verified",
    "second_coalition",
    "evidence_decided",
    "pseudonyms_join",
    "withdrawal_reached",
    "tampered_input_refused",
    "replayed_input_refused",
    "decided_with_one_member_down",
    "revocation_refused",
    "caught_up",
    "live_owner_deferred",
    "owner_back_executed",
    "held_then_executed",
    "rolled_back",
    "descendant_marked",
    "sealed_opened",
    "policy_changed",
    "member_dismissed",
    "dismissed_gets_no_key",
    "audit_verified",
    "report_names_people",
    "removal_found",
)
"""The checks that must pass for the demo to succeed. Any other check counts only if the demo records it."""


@dataclass(slots=True)
class Phase:
    """One phase of the demo, with its title, its duration, and the messages that it printed."""

    name: str
    title: str
    seconds: float = 0.0
    said: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class CheckEvidence:
    """The IDs of the records and runs that support one of the demo's checks."""

    records: dict[str, str]
    runs: dict[str, str]

    def as_json(self) -> dict[str, Any]:
        return {"records": self.records, "runs": self.runs}


class DemoReporter:
    """The demo's reporter, which prints progress and collects the results of checks."""

    def __init__(self, out: TextIO = sys.stdout) -> None:
        self._out = out
        self._began = time.monotonic()
        self.phases: list[Phase] = []
        self.claims: dict[str, bool] = {}
        self.proofs: dict[str, CheckEvidence] = {}

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._began

    @property
    def is_complete(self) -> bool:
        """Whether all of the demo's checks have passed."""
        return not self.list_failed_checks()

    def get_check_results(self) -> dict[str, bool]:
        """Return whether each check passed, by name. A required check that has not run counts as failed."""
        return dict.fromkeys(REQUIRED_CHECKS, False) | self.claims

    @contextmanager
    def track_phase(self, name: str, title: str) -> Generator[Phase]:
        """Print the heading of a demo phase, and time the `with` block that runs the phase."""
        phase = Phase(name, title)
        self.phases.append(phase)
        print(f"{self.seconds:7.1f} s  {title}", file=self._out, flush=True)
        began = time.monotonic()
        try:
            yield phase
        finally:
            phase.seconds = time.monotonic() - began

    def print_command(self, command: str) -> None:
        """Print a command on a single line, without wrapping, so that it can be copied."""
        print(f"{INDENT}    {command}", file=self._out, flush=True)

    def print_message(self, text: str) -> None:
        """Print a wrapped progress message, and add it to the current phase."""
        if self.phases:
            self.phases[-1].said.append(text)
        for line in textwrap.wrap(text, WIDTH - len(INDENT)):
            print(f"{INDENT}{line}", file=self._out, flush=True)

    def record_check(
        self,
        name: str,
        seen: Mapping[str, bool],
        *,
        records: Mapping[str, str] | None = None,
        runs: Mapping[str, str] | None = None,
    ) -> None:
        """Record the result of a check, which passes if every condition in `seen` is true.

        A check that is recorded several times passes only if it passes every time. Its supporting records and runs are
        merged.
        """
        before = self.proofs.get(name, CheckEvidence({}, {}))
        self.claims[name] = self.claims.get(name, True) and all(seen.values())
        self.proofs[name] = CheckEvidence(
            {**before.records, **(records or {})}, {**before.runs, **(runs or {})}
        )
        failed = [description for description, passed in seen.items() if not passed]
        if failed:
            self.print_message(f"NOT OBSERVED: {name.replace('_', ' ')}: {'; '.join(failed)}")

    def list_failed_checks(self) -> list[str]:
        """Return the names of the checks that failed or have not run."""
        return [name for name, passed in self.get_check_results().items() if not passed]
