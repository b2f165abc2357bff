"""Sets up a clinic and an institute with real nodes and a shared directory, for tests of sealed assets."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd

import comity
from agents import create_query_member
from comity.node.client import StepResponse
from comity.node.client.key_transport import KeysByHeader, KeysRequest, KeyUnwrapper, Recipient
from script_clinic import read_all_files, run_copy_step, run_source_step
from study_coalitions import INSTITUTE, NORTH, StudyHarness, StudyMember, build_policy_toml

MARKER = "Ada_zq"
RELEASED = f"{NORTH}/released"
ASSETS = {
    "*/patients": "health/raw",
    "*/released": "health",
    "*/drafts/**": "health",
    "*/pooled": "open",
    "*/**": "open",
}
UNSEALED_POLICY = build_policy_toml(ASSETS)
SEALED_POLICY = 'sealed = ["health"]\n' + UNSEALED_POLICY
EACH_VERSION = (
    '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\napprovals = ["officer"]\neach_version = true\n'
)


def build_marked_table(number: int = 1) -> pd.DataFrame:
    return pd.DataFrame({"name": [MARKER, "Bo", "Cy"], "days": [number, 0, 8]})


def find_unencrypted_files(folder: Path) -> list[str]:
    """Return the files under `folder` in which `MARKER` can be read without a key, ignoring sidecars."""
    contents = {name: data for name, data in read_all_files(folder).items() if not name.endswith(".comity")}
    return sorted(
        name
        for name, data in contents.items()
        if MARKER.encode() in data or (data.startswith(b"PAR1") and MARKER in pd.read_parquet(name).to_csv())
    )


@dataclass
class SealedStudy:
    harness: StudyHarness
    north: StudyMember
    institute: StudyMember

    @property
    def shared(self) -> Path:
        return self.harness.directory / "shared"

    @property
    def backup(self) -> Path:
        return self.harness.directory / "north.backup"

    def build_step_options(self, member: StudyMember, **options: Any) -> dict[str, Any]:
        """Return the `comity.step` keyword arguments that select a member's node and store."""
        store = {"exchange": self.shared, "publish": ["released"]} | options
        return {"home": member.home, "store": comity.Files(member.home / "data", **store)}

    def release(self, number: int = 1, **options: Any) -> str:
        """Write the clinic's `released` table, publish it to the exchange, and return the new version's ID."""
        return (
            run_source_step(
                "released", build_marked_table(number), **self.build_step_options(self.north, **options)
            )
            .versions[0]
            .record
        )

    def read_as_institute(self, **options: Any) -> pd.DataFrame:
        """Copy the clinic's `released` table in a step at the institute, and return the copied rows."""
        run_copy_step(RELEASED, "pooled", **self.build_step_options(self.institute) | options)
        return pd.read_parquet(self.institute.home / "data/pooled.parquet")

    def list_key_holders(self, asset: str = "released") -> set[tuple[str, str, int]]:
        rows = self.north.comity("uses", asset, "--coalition", "study")["keys"]
        return {(row["who"].removeprefix("spiffe://"), row["role"], row["versions"]) for row in rows}


def create_sealed_study(
    harness: StudyHarness, text: str = SEALED_POLICY, rules: str = "", *others: StudyMember
) -> SealedStudy:
    study = SealedStudy(harness, create_query_member(harness, NORTH), harness.member(INSTITUTE))
    harness.create_coalition(
        "study", [study.north, study.institute, *others], text, rules, "--publisher", INSTITUTE
    )
    study.north.comity("node", "backup", study.backup)
    return study


def fetch_decryption_keys(
    member: StudyMember, step_response: StepResponse, asset: str = RELEASED
) -> KeysByHeader:
    """Fetch and unwrap the keys for `asset` that a client with the bridge token can obtain under a permit."""
    unwrapper = KeyUnwrapper()
    response = member.bridge.fetch_keys(
        KeysRequest(Recipient(unwrapper.public), step_response.intent, [asset])
    )
    assert not response.waits_for
    return {
        heading: key
        for wrapped_key in response.wrapped
        for heading, key in unwrapper.unwrap(wrapped_key).items()
    }
