"""A clinic and an institute whose study seals the clinic's tables, with real nodes and a shared folder."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd

import comity
from agents import serving
from comity.node.client import StepResponse
from comity.node.client.key_transport import KeysByHeader, KeysRequest, KeyUnwrapper, Recipient
from scripted import copy, files, make
from studies import INSTITUTE, NORTH, Member, Studies, policy

MARKER = "Ada_zq"
RELEASED = f"{NORTH}/released"
ASSETS = {"*/patients": "health/raw", "*/released": "health", "*/drafts/**": "health", "*/**": "open"}
CLEAR = policy(ASSETS)
SEALED = 'sealed = ["health"]\n' + CLEAR
EACH_VERSION = (
    '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\napprovals = ["officer"]\neach_version = true\n'
)


def table(number: int = 1) -> pd.DataFrame:
    return pd.DataFrame({"name": [MARKER, "Bo", "Cy"], "days": [number, 0, 8]})


def in_clear(folder: Path) -> list[str]:
    """The files below a folder that a stranger can read the marker in."""
    found = {name: data for name, data in files(folder).items() if not name.endswith(".comity")}
    return sorted(
        name
        for name, data in found.items()
        if MARKER.encode() in data or (data.startswith(b"PAR1") and MARKER in pd.read_parquet(name).to_csv())
    )


@dataclass
class Study:
    here: Studies
    north: Member
    institute: Member

    @property
    def shared(self) -> Path:
        return self.here.place / "shared"

    @property
    def backup(self) -> Path:
        return self.here.place / "north.backup"

    def of(self, member: Member, **options: Any) -> dict[str, Any]:
        """The options of a member's steps."""
        store = {"exchange": self.shared, "publish": ["released"]} | options
        return {"home": member.home, "store": comity.Files(member.home / "data", **store)}

    def release(self, number: int = 1, **options: Any) -> str:
        """Make the clinic's table and its copy. Returns the id of the version."""
        return make("released", table(number), **self.of(self.north, **options)).versions[0].record

    def pool(self, **options: Any) -> pd.DataFrame:
        """The clinic's table, as a step of the institute reads it."""
        copy(RELEASED, "pooled", **self.of(self.institute) | options)
        return pd.read_parquet(self.institute.home / "data/pooled.parquet")

    def holders(self, asset: str = "released") -> set[tuple[str, str, int]]:
        rows = self.north.comity("uses", asset, "--coalition", "study")["keys"]
        return {(each["who"].removeprefix("spiffe://"), each["role"], each["versions"]) for each in rows}


def sealed_study(here: Studies, text: str = SEALED, rules: str = "", *others: Member) -> Study:
    study = Study(here, serving(here, NORTH), here.member(INSTITUTE))
    here.found("study", [study.north, study.institute, *others], text, rules, "--publisher", INSTITUTE)
    study.north.comity("node", "backup", study.backup)
    return study


def keys_for(member: Member, answer: StepResponse, asset: str = RELEASED) -> KeysByHeader:
    """The keys that a program with the bridge's token gets under a permit."""
    own = KeyUnwrapper()
    said = member.bridge.fetch_keys(KeysRequest(Recipient(own.public), answer.intent, [asset]))
    assert not said.waits_for
    return {heading: key for each in said.wrapped for heading, key in own.unwrap(each).items()}
