"""Tests rules in `docs/spec` on how a member signs epochs and certificates, and measures its installed packages."""

from __future__ import annotations

import dataclasses
import fcntl
import functools
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import dagster as dg
import pytest

from comity.attestation.authority.signing import add_signature
from comity.attestation.state_machines.record_set import RecordSet
from comity.dagster_bridge import govern
from comity.node.cli.membership import coalition_sign
from comity.node.coalition import coalition_file, signed_successors
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file, write_coalition_file
from comity.node.coalition.epoch_signing import sign_node_certificate
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.context import now
from comity.protocol.errors import ConfigError, VerificationError
from comity.protocol.serialization.envelope import assemble_record
from comity.steps.evidence import measurement
from comity.steps.evidence.measurement import measure_code, measure_context
from command_line import run_comity
from in_process_nodes import (
    create_coalition,
    create_member,
    create_short_temp_dir,
    create_signing_context,
    read_node_card,
)
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition
from next_epochs import build_next_epoch

INSTITUTE = "institute.example"


@pytest.fixture
def temp_dir() -> Generator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


def draft_admission(directory: Path, author_home: Path, name: str, *more: str | Path, status: int = 0) -> Any:
    """A draft of the next epoch, with one member more, drafted and signed by the home."""
    folder = directory / name.partition(".")[0]
    if not folder.exists():
        create_member(directory, name)
    out = directory / f"{author_home.name}-{folder.name}.toml"
    result = run_comity(
        *("coalition", "admit", folder / "card.toml", "--home", author_home, "--out", out, *more, "--json"),
        status=status,
    )
    return out if status == 0 else result.json["error"]["message"]


def get_signing_error(home: NodeDirectory, draft: Path) -> str:
    refused = run_comity("coalition", "sign", draft, "--home", home.path, "--yes", "--json", status=2)
    return refused.json["error"]["message"]


@pytest.mark.slow
def test_member_refuses_to_sign_two_successors_of_one_epoch(temp_dir: Path) -> None:
    """Signing the first one again is signing once; a second is refused, and stays as it was."""
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    north = node_dirs[NORTH]
    south = node_dirs[SOUTH]
    first, second = (draft_admission(temp_dir, north.path, name) for name in (INSTITUTE, "board.example"))
    for _ in range(2):
        run_comity("coalition", "sign", first, "--home", south.path, "--yes")
    before = second.read_text()
    assert "only one draft of each epoch" in get_signing_error(south, second)
    assert second.read_text() == before
    # Nor does it draft one of its own then, by whichever command; nothing is written.
    assert "only one draft of each epoch" in draft_admission(temp_dir, south.path, "board.example", status=2)
    run_comity("policy", "template", temp_dir / "site")
    published = (
        "policy",
        "publish",
        "--accept-loss",
        temp_dir / "site/policy.toml",
        "--out",
        temp_dir / "c.toml",
        "--json",
    )
    refused = run_comity(*published, "--home", south.path, status=2)
    assert "only one draft of each epoch" in refused.json["error"]["message"]
    assert not (temp_dir / "c.toml").exists()
    # Whose note is damaged signs nothing.
    south.signed_successors.write_text("{")
    assert "signed-successors.json" in get_signing_error(south, first)


@pytest.mark.slow
def test_draft_author_refuses_to_sign_another_members_draft(temp_dir: Path) -> None:
    """It may draft anew itself."""
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    south_draft = draft_admission(temp_dir, node_dirs[SOUTH].path, INSTITUTE)
    draft_admission(temp_dir, node_dirs[NORTH].path, INSTITUTE)
    draft_admission(temp_dir, node_dirs[NORTH].path, "board.example")
    assert "only one draft of each epoch" in get_signing_error(node_dirs[NORTH], south_draft)


def draft_with_author(
    directory: Path, author: NodeDirectory, signer: NodeDirectory, name: str, *, author_signs: bool
) -> Path:
    """A draft of the next epoch whose header names one home as its author. It leaves no note there."""
    coalition_file = read_coalition_file(author.coalition)
    card = read_node_card(create_member(directory, name))
    identity = create_signing_context(author).load_organization_identity(None, coalition_file.coalition)
    file = draft_next_epoch(coalition_file, identity, now(), cards=[card])
    assert file.draft is not None
    draft = add_signature(
        file.draft,
        create_signing_context(signer).load_organization_identity(None, coalition_file.coalition).signer,
    )
    if not author_signs:
        others = tuple(signature for signature in draft.signatures if signature.key != identity.signer.key_id)
        draft = assemble_record(draft.header_bytes, draft.body_bytes, others)
    out = directory / f"by-{name}.toml"
    write_coalition_file(out, dataclasses.replace(file, draft=draft))
    return out


@pytest.mark.slow
def test_draft_received_in_file_is_not_treated_as_own_draft(temp_dir: Path) -> None:
    """Both name their signer as author, and are signed with its key, elsewhere. It signs the first, and no second."""
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    north = node_dirs[NORTH]
    south = node_dirs[SOUTH]
    first, second = (
        draft_with_author(temp_dir, north, south, name, author_signs=True)
        for name in (INSTITUTE, "board.example")
    )
    run_comity("coalition", "sign", first, "--home", north.path, "--yes")
    assert "only one draft of each epoch" in get_signing_error(north, second)
    # Nor does it draft another then: that it drafted the first is what the file says.
    assert "only one draft of each epoch" in draft_admission(temp_dir, north.path, "board.example", status=2)


def test_author_can_replace_own_draft_after_signing_it_again(temp_dir: Path) -> None:
    """What it drafted before it signs no more."""
    north = create_coalition(temp_dir, (NORTH, SOUTH))[NORTH]
    first = draft_admission(temp_dir, north.path, INSTITUTE)
    run_comity("coalition", "sign", first, "--home", north.path, "--yes")
    second = draft_admission(temp_dir, north.path, "board.example")
    assert "only one draft of each epoch" in get_signing_error(north, first)
    run_comity("coalition", "sign", second, "--home", north.path, "--yes")


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("command", ["sign", "admit", "publish"])
def test_signed_successor_is_persisted_before_signature_is_written(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    """And where it cannot be kept, none does."""
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    south = node_dirs[SOUTH]
    out = temp_dir / "out.toml"
    draft = draft_with_author(temp_dir, node_dirs[NORTH], node_dirs[NORTH], INSTITUTE, author_signs=True)
    run_comity("policy", "template", temp_dir / "site")
    arguments = {
        "sign": ("coalition", "sign", draft, "--yes"),
        "admit": ("coalition", "admit", temp_dir / "institute/card.toml"),
        "publish": ("policy", "publish", "--accept-loss", temp_dir / "site/policy.toml"),
    }[command]
    written: list[Path] = []

    def write(file: Path, value: CoalitionFile, *, replace: bool = True) -> None:
        assert value.draft is not None
        assert value.draft.id.hex() in south.signed_successors.read_text()
        written.append(file)
        write_coalition_file(file, value, replace=replace)

    for module in (coalition_file, coalition_sign):
        monkeypatch.setattr(module, "write_coalition_file", write)
    south.signed_successors.mkdir()
    refused = run_comity(*arguments, "--home", south.path, "--out", out, "--json", status=2)
    assert "signed-successors.json" in refused.json["error"]["message"]
    assert not written
    assert not out.exists()
    south.signed_successors.rmdir()
    run_comity(*arguments, "--home", south.path, "--out", out)
    assert written == [out]


def test_draft_without_author_signature_is_rejected(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    north = node_dirs[NORTH]
    south = node_dirs[SOUTH]
    forged_draft = draft_with_author(temp_dir, north, south, INSTITUTE, author_signs=False)
    for home in (north, south):
        assert f"lists {NORTH} as its author, but {NORTH} has not signed it" in get_signing_error(
            home, forged_draft
        )
        assert not home.signed_successors.exists()


@pytest.mark.slow
def test_signed_successors_file_is_written_under_exclusive_lock(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    north = create_coalition(temp_dir, (NORTH, SOUTH))[NORTH]
    file = read_coalition_file(draft_admission(temp_dir, north.path, INSTITUTE))
    lock_availability: list[bool] = []

    def probe_lock(path: Path, data: bytes) -> None:
        del data
        with path.with_name(f".{path.name}.lock").open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                lock_availability.append(False)
            else:
                lock_availability.append(True)

    monkeypatch.setattr(signed_successors, "write_file", probe_lock)
    signed_successors.record_signed_draft(north, NORTH, file.draft)
    assert lock_availability == [False]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_conflicting_successor_is_rejected_after_first_is_adopted(order: tuple[int, int]) -> None:
    """All signed both, which none may. A reader that has one never has the other, in whichever order they come."""
    coalition = MemoryCoalition((NORTH, SOUTH))
    epochs = [build_next_epoch(coalition, START + number) for number in (0, 1)]
    record_set = RecordSet(ENGINES)
    record_set.adopt_epoch(coalition.genesis)
    adopted_epoch, other = (epochs[number] for number in order)
    assert record_set.adopt_epoch(adopted_epoch).number == 1
    with pytest.raises(VerificationError):
        record_set.adopt_epoch(other)
    assert [record.id for record in record_set.list_epoch_records()] == [
        coalition.genesis.id,
        adopted_epoch.id,
    ]
    assert not record_set.has_epoch(other.id)


def test_certificate_rejects_same_key_for_signing_and_transport(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    card = read_node_card(node_dirs[NORTH])
    assert card.transport_key != card.node_key.value
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(
        None, read_coalition_file(node_dirs[NORTH].coalition).coalition
    )
    reused_key_card = dataclasses.replace(card, transport_key=card.node_key.value)
    with pytest.raises(ConfigError, match="same key for network transport and for signing"):
        sign_node_certificate(author, reused_key_card, START, days=1, number=9)


def test_installed_packages_are_measured_when_definitions_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in a process that has loaded nothing yet.
    fresh_cache = functools.cache(measurement.get_process_distributions.__wrapped__)
    monkeypatch.setattr(measurement, "get_process_distributions", fresh_cache)
    (tmp_path / "definitions.py").write_text("a = 1\n")
    govern(dg.Definitions(), code_root=tmp_path)
    (tmp_path / "late-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(str(tmp_path))
    count_at_step = measure_context(measure_code(tmp_path)).distributions_count
    assert measurement.measure_distributions(sys.path).count == count_at_step + 1


def test_installed_packages_are_measured_once_per_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever is installed later, and however many code locations it loads: what it imported stays what it was."""
    (tmp_path / "definitions.py").write_text("a = 1\n")
    first = measure_context(measure_code(tmp_path))
    (tmp_path / "late-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "definitions.py").write_text("a = 2\n")
    code = measure_code(tmp_path)
    second = measure_context(code)
    assert second.code != first.code
    assert second.distributions == first.distributions
    assert measurement.measure_distributions([str(tmp_path)]).count == 1
