"""A real node and a working directory, for tests of `comity export`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Generator
from contextlib import chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd

from script_clinic import run_source_step
from study_coalitions import NORTH, StudyHarness, StudyMember, build_policy_toml, run_study_harness

CUSTOMERS = "id,email,region\n007,a@example.org,north\n8,b@example.org,south\n9,c@example.org,south\n"
VENDOR = 'outgoing\nkeep = ["id", "region"]'


def build_export_policy(vendor: str = VENDOR, more: str = "", header: str = "") -> str:
    """Return a closed policy in which only the recorded asset `customers` classifies `contact` as personal."""
    assets = {
        "*/exports/vendor": vendor,
        "*/exports/**": "outgoing",
        "*/customers": 'internal\ncolumns = { id = "plain", contact = "personal", region = "plain" }',
        "*/**": "internal",
    }
    return f'closed = ["outgoing"]\n{header}\n{build_policy_toml(assets, more=more)}'


@dataclass
class ExportShop:
    harness: StudyHarness
    node: StudyMember

    def start(self, vendor: str = VENDOR, rules: str = "", **policy: str) -> None:
        self.harness.create_coalition("home", [self.node], build_export_policy(vendor, **policy), rules)

    def export(
        self, *options: object, source: object = "customers.csv", to: str = "vendor.csv", **others: Any
    ) -> Any:
        """Run the command, and return its JSON report. `others` can set `asset` and the expected `status`."""
        asset = others.pop("asset", "exports/vendor")
        return self.node.comity("export", asset, "--from", source, "--to", to, *options, **others)

    def list_refusal_codes(self, *options: object, **others: Any) -> list[str]:
        """Run an export that must be refused without changing the destination, and return the cause codes."""
        destination = Path("vendor.csv")
        before = destination.exists() and destination.read_bytes()
        report = self.export(*options, status=1, **others)
        assert before == (destination.exists() and destination.read_bytes())
        assert report["version"] is None
        return [cause["code"] for cause in report["causes"]]

    def record(self, asset: Any, table: Any, **options: Any) -> None:
        run_source_step(asset, table, home=self.node.home, **options)


def find_advised_options(report: Any) -> list[list[str]]:
    """Return each option that a refusal tells the user to add."""
    return [shlex.split(option) for option in re.findall(r"`(--.*?)`", report["error"]["message"])]


def read_sent_rows(name: str = "vendor.csv") -> dict[str, list[str]]:
    return pd.read_csv(name, dtype=str).to_dict("list")


@contextmanager
def open_export_shop() -> Generator[ExportShop]:
    """Create a node without a coalition, and change to a directory that contains `customers.csv`."""
    with run_study_harness() as harness:
        folder = harness.directory / "work"
        folder.mkdir()
        (folder / "customers.csv").write_text(CUSTOMERS)
        with chdir(folder):
            yield ExportShop(harness, harness.member(NORTH))
