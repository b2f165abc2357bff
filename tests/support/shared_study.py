"""A clinic that shares its table with an institute. They have whole nodes, and no folder in common."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

import comity
from agents import Holder, serving
from scripted import make
from sealed_study import CLEAR, RELEASED, table
from studies import INSTITUTE, NORTH, Member, Studies

_CODE = Path(__file__).parents[1] / "steps/python_api"


def large_table(megabytes: float, seed: int = 1) -> pd.DataFrame:
    """A table whose file has about this size."""
    return pd.DataFrame({"days": np.random.default_rng(seed).integers(0, 2**62, int(megabytes * 125_000))})


@dataclass
class SharedStudy:
    here: Studies
    north: Member
    institute: Member

    def of(self, member: Member, **options: Any) -> dict[str, Any]:
        """The options of a member's steps."""
        return {"home": member.home, "store": member.home / "data", "code_root": _CODE, **options}

    def release(self, value: Any = 1, asset: Any = "released", **options: Any) -> str:
        """Make the clinic's table. Returns the id of the version."""
        rows = table(value) if isinstance(value, int) else value
        return make(asset, rows, **self.of(self.north, **options)).versions[0].record

    def reading(self, *inputs: Any, member: Member | None = None, **options: Any) -> Any:
        given = self.of(member or self.institute, **{"wait_max_s": 5.0, **options})
        return comity.step(inputs=list(inputs or [RELEASED]), outputs=["pooled"], **given)

    def read(self, member: Member | None = None, **options: Any) -> pd.DataFrame:
        """The clinic's table, as a partner's step reads it."""
        with self.reading(member=member, **options) as step:
            rows = step.read(RELEASED)
            step.write("pooled", rows.head(3))
        return rows

    def kept(self) -> list[str]:
        """The generations of the files that the clinic's node keeps."""
        paths = (path for path in (self.north.home / "shared").rglob("*") if path.is_file())
        return sorted(path.name.partition("-")[0] for path in paths)

    def officer(self) -> Any:
        """Runs `comity release` as a new officer of the clinic."""
        rights = ("--class", "officer", "--action", "approve", "--asset", "*/**")
        held = Holder.new(self.north, "person").issue(*rights)
        return lambda *words: self.north.says(
            "release", *words, "--key", held.key, "--credential", held.credential
        )


def shared_study(
    here: Studies, text: str = CLEAR, rules: str = "", *others: Member, shares: bool = True, **settings: Any
) -> SharedStudy:
    study = SharedStudy(here, serving(here, NORTH, **settings), here.member(INSTITUTE))
    here.found("study", [study.north, study.institute, *others], text, rules)
    if shares:
        study.north.comity("share", "released", "--to", INSTITUTE)
    return study
