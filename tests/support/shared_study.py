"""Sets up a clinic and an institute with real nodes but no common storage, for tests of `comity share`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

import comity
from agents import CredentialHolder, create_query_member
from script_clinic import run_source_step
from sealed_study import RELEASED, UNSEALED_POLICY, build_marked_table
from study_coalitions import INSTITUTE, NORTH, StudyHarness, StudyMember

_CODE = Path(__file__).parents[1] / "steps/python_api"


def build_large_table(megabytes: float, seed: int = 1) -> pd.DataFrame:
    """Build a table of random integers whose file is about `megabytes` in size."""
    return pd.DataFrame({"days": np.random.default_rng(seed).integers(0, 2**62, int(megabytes * 125_000))})


@dataclass
class SharedStudy:
    harness: StudyHarness
    north: StudyMember
    institute: StudyMember

    def build_step_options(self, member: StudyMember, **options: Any) -> dict[str, Any]:
        """Return the `comity.step` keyword arguments that select a member's node and store."""
        return {"home": member.home, "store": member.home / "data", "code_root": _CODE, **options}

    def release(self, value: Any = 1, asset: Any = "released", **options: Any) -> str:
        """Write a new version of the clinic's table, and return the version's ID."""
        rows = build_marked_table(value) if isinstance(value, int) else value
        return (
            run_source_step(asset, rows, **self.build_step_options(self.north, **options)).versions[0].record
        )

    def open_reading_step(self, *inputs: Any, member: StudyMember | None = None, **options: Any) -> Any:
        step_options = self.build_step_options(member or self.institute, **{"wait_max_s": 5.0, **options})
        return comity.step(inputs=list(inputs or [RELEASED]), outputs=["pooled"], **step_options)

    def read(self, member: StudyMember | None = None, **options: Any) -> pd.DataFrame:
        """Read the clinic's shared table in a step at `member` (by default, the institute), and return its rows."""
        with self.open_reading_step(member=member, **options) as step:
            rows = step.read(RELEASED)
            step.write("pooled", rows.head(3))
        return rows

    def list_shared_generations(self) -> list[str]:
        """Return the generation (version number) of each file that the clinic's node stores for sharing."""
        paths = (path for path in (self.north.home / "shared").rglob("*") if path.is_file())
        return sorted(path.name.partition("-")[0] for path in paths)

    def create_release_officer(self) -> Any:
        """Create an officer at the clinic, and return a function that runs `comity release` as that officer."""
        rights = ("--class", "officer", "--action", "approve", "--asset", "*/**")
        holder = CredentialHolder.create(self.north, "person").issue_credential(*rights)
        return lambda *arguments: self.north.run_for_output(
            "release", *arguments, "--key", holder.key, "--credential", holder.credential
        )


def create_shared_study(
    harness: StudyHarness,
    text: str = UNSEALED_POLICY,
    rules: str = "",
    *others: StudyMember,
    shares: bool = True,
    **settings: Any,
) -> SharedStudy:
    settings.setdefault("check_shares", "required")
    study = SharedStudy(harness, create_query_member(harness, NORTH, **settings), harness.member(INSTITUTE))
    harness.create_coalition("study", [study.north, study.institute, *others], text, rules)
    if shares:
        study.north.comity("share", "released", "--to", INSTITUTE)
    return study
