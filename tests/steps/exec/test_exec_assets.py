"""Tests that `comity exec` identifies a file's asset from its sidecar, regardless of the intent file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from comity.node.client import CodedReason, ReadResponse
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.toml_document import parse_toml
from comity.steps.exec.governed_process import validate_plan_assets
from comity.steps.exec.intent_file import read_plan
from comity.steps.storage.disk.asset_folder import VERSIONS_FOLDER, get_sidecar_path
from comity.steps.storage.input_asset import list_rejection_causes
from sample_records import build_sample_records
from sidecars import build_sidecar

MATERIALIZATION: Any = decode_body(build_sample_records()["actuation"])
WRITER, _, ASSET_NAME = MATERIALIZATION.asset.partition("/")
PART = MATERIALIZATION.partition


def check(
    folder: Path, asset: str, *, kind: str = "inputs", partition: str = PART, member: str = WRITER
) -> None:
    """Check an intent file with one file of this name, at a node whose policy governs the asset that was made."""
    (folder / "governed.json").write_text(json.dumps({"member": member, "patterns": [MATERIALIZATION.asset]}))
    intent_text = f'home = "{folder}"\nfolder = "{folder}"\nrun = "1"\ncommand = ["true"]\nstep = "costs"\n'
    intent_text += '[outputs.costs]\nasset = "costs"\nfile = "costs.csv"\n'
    intent_text += f'[{kind}.x]\nasset = "{asset}"\npartition = "{partition}"\nfile = "own/x.csv"\n'
    document = parse_toml(intent_text.encode(), 10_000, "costs.toml")
    validate_plan_assets(read_plan(document), document)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A file of the asset, with its records."""
    (tmp_path / "own").mkdir()
    path = tmp_path / "own/x.csv"
    path.write_text("a\n1\n")
    get_sidecar_path(path).write_bytes(build_sidecar(1))
    return path


@pytest.mark.parametrize("kind", ["inputs", "outputs"])
def test_declared_asset_must_match_sidecar(tmp_path: Path, file: Path, kind: str) -> None:
    for asset in (ASSET_NAME, MATERIALIZATION.asset):
        check(tmp_path, asset, kind=kind)
    for asset, partition in (
        ("biling", PART),
        (f"other.example/{ASSET_NAME}", PART),
        (ASSET_NAME, "another"),
    ):
        with pytest.raises(
            ConfigError,
            match=rf"{kind}\.x\.file: According to its sidecar .*this file contains .*{MATERIALIZATION.asset}",
        ):
            check(tmp_path, asset, kind=kind, partition=partition)
    # The file is a partner's: an own asset of the same name is another one.
    check(tmp_path, MATERIALIZATION.asset, kind=kind, member="reader.example")
    with pytest.raises(ConfigError, match=f"this file contains .*{MATERIALIZATION.asset}"):
        check(tmp_path, ASSET_NAME, kind=kind, member="reader.example")


def test_input_without_sidecar_is_identified_by_earlier_versions(tmp_path: Path, file: Path) -> None:
    before = file.parent / VERSIONS_FOLDER / f"{file.name}.{1:016x}"
    before.parent.mkdir()
    get_sidecar_path(file).rename(get_sidecar_path(before))
    check(tmp_path, "biling")
    before.write_text("a\n0\n")
    with pytest.raises(ConfigError, match=f"this file contains .*{MATERIALIZATION.asset}"):
        check(tmp_path, "biling")


def test_unreadable_sidecar_does_not_make_input_ungoverned(tmp_path: Path, file: Path) -> None:
    get_sidecar_path(file).write_bytes(build_sidecar(1)[:-9])
    with pytest.raises(ConfigError, match=r"Cannot read .*x\.csv\.comity"):
        check(tmp_path, "biling")
    # The node refuses the input, with its own reason.
    check(tmp_path, ASSET_NAME)


def test_changed_input_error_suggests_fix_except_for_partner_assets() -> None:
    response = ReadResponse(
        admitted=False, causes=[CodedReason("content_changed", message="the bytes differ")]
    )
    (own_cause,) = list_rejection_causes(response, partners=False)
    (partners,) = list_rejection_causes(response, partners=True)
    assert own_cause.message == "the bytes differ. Materialize the asset again, or restore the recorded data."
    assert partners.message == "the bytes differ"
