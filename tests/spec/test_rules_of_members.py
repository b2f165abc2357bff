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
def place() -> Generator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


def admitted(place: Path, by: Path, name: str, *more: str | Path, status: int = 0) -> Any:
    """A draft of the next epoch, with one member more, drafted and signed by the home."""
    folder = place / name.partition(".")[0]
    if not folder.exists():
        create_member(place, name)
    out = place / f"{by.name}-{folder.name}.toml"
    said = run_comity(
        *("coalition", "admit", folder / "card.toml", "--home", by, "--out", out, *more, "--json"),
        status=status,
    )
    return out if status == 0 else said.json["error"]["message"]


def refusal_to_sign(home: NodeDirectory, draft: Path) -> str:
    refused = run_comity("coalition", "sign", draft, "--home", home.path, "--yes", "--json", status=2)
    return refused.json["error"]["message"]


@pytest.mark.slow
def test_member_refuses_to_sign_two_successors_of_one_epoch(place: Path) -> None:
    """Signing the first one again is signing once; a second is refused, and stays as it was."""
    homes = create_coalition(place, (NORTH, SOUTH))
    north = homes[NORTH]
    south = homes[SOUTH]
    first, second = (admitted(place, north.path, name) for name in (INSTITUTE, "board.example"))
    for _ in range(2):
        run_comity("coalition", "sign", first, "--home", south.path, "--yes")
    before = second.read_text()
    assert "only one draft of each epoch" in refusal_to_sign(south, second)
    assert second.read_text() == before
    # Nor does it draft one of its own then, by whichever command; nothing is written.
    assert "only one draft of each epoch" in admitted(place, south.path, "board.example", status=2)
    run_comity("policy", "template", place / "site")
    published = ("policy", "publish", place / "site/policy.toml", "--out", place / "c.toml", "--json")
    refused = run_comity(*published, "--home", south.path, status=2)
    assert "only one draft of each epoch" in refused.json["error"]["message"]
    assert not (place / "c.toml").exists()
    # Whose note is damaged signs nothing.
    south.signed_successors.write_text("{")
    assert "signed-successors.json" in refusal_to_sign(south, first)


@pytest.mark.slow
def test_draft_author_refuses_to_sign_another_members_draft(place: Path) -> None:
    """It may draft anew itself."""
    homes = create_coalition(place, (NORTH, SOUTH))
    theirs = admitted(place, homes[SOUTH].path, INSTITUTE)
    admitted(place, homes[NORTH].path, INSTITUTE)
    admitted(place, homes[NORTH].path, "board.example")
    assert "only one draft of each epoch" in refusal_to_sign(homes[NORTH], theirs)


def in_the_name_of(
    place: Path, author: NodeDirectory, signer: NodeDirectory, name: str, *, author_signs: bool
) -> Path:
    """A draft of the next epoch whose header names one home as its author. It leaves no note there."""
    held = read_coalition_file(author.coalition)
    card = read_node_card(create_member(place, name))
    hand = create_signing_context(author).load_organization_identity(None, held.coalition)
    file = draft_next_epoch(held, hand, now(), cards=[card])
    assert file.draft is not None
    draft = add_signature(
        file.draft, create_signing_context(signer).load_organization_identity(None, held.coalition).signer
    )
    if not author_signs:
        others = tuple(each for each in draft.signatures if each.key != hand.signer.key_id)
        draft = assemble_record(draft.header_bytes, draft.body_bytes, others)
    out = place / f"by-{name}.toml"
    write_coalition_file(out, dataclasses.replace(file, draft=draft))
    return out


@pytest.mark.slow
def test_draft_received_in_file_is_not_treated_as_own_draft(place: Path) -> None:
    """Both name their signer as author, and are signed with its key, elsewhere. It signs the first, and no second."""
    homes = create_coalition(place, (NORTH, SOUTH))
    north = homes[NORTH]
    south = homes[SOUTH]
    one, other = (
        in_the_name_of(place, north, south, name, author_signs=True) for name in (INSTITUTE, "board.example")
    )
    run_comity("coalition", "sign", one, "--home", north.path, "--yes")
    assert "only one draft of each epoch" in refusal_to_sign(north, other)
    # Nor does it draft another then: that it drafted the first is what the file says.
    assert "only one draft of each epoch" in admitted(place, north.path, "board.example", status=2)


def test_author_can_replace_own_draft_after_signing_it_again(place: Path) -> None:
    """What it drafted before it signs no more."""
    north = create_coalition(place, (NORTH, SOUTH))[NORTH]
    first = admitted(place, north.path, INSTITUTE)
    run_comity("coalition", "sign", first, "--home", north.path, "--yes")
    second = admitted(place, north.path, "board.example")
    assert "only one draft of each epoch" in refusal_to_sign(north, first)
    run_comity("coalition", "sign", second, "--home", north.path, "--yes")


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("command", ["sign", "admit", "publish"])
def test_signed_successor_is_persisted_before_signature_is_written(
    place: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    """And where it cannot be kept, none does."""
    homes = create_coalition(place, (NORTH, SOUTH))
    south = homes[SOUTH]
    out = place / "out.toml"
    drafted = in_the_name_of(place, homes[NORTH], homes[NORTH], INSTITUTE, author_signs=True)
    run_comity("policy", "template", place / "site")
    arguments = {
        "sign": ("coalition", "sign", drafted, "--yes"),
        "admit": ("coalition", "admit", place / "institute/card.toml"),
        "publish": ("policy", "publish", place / "site/policy.toml"),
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


def test_draft_without_author_signature_is_rejected(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    north = homes[NORTH]
    south = homes[SOUTH]
    forged = in_the_name_of(place, north, south, INSTITUTE, author_signs=False)
    for home in (north, south):
        assert f"lists {NORTH} as its author, but {NORTH} has not signed it" in refusal_to_sign(home, forged)
        assert not home.signed_successors.exists()


@pytest.mark.slow
def test_signed_successors_file_is_written_under_exclusive_lock(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    north = create_coalition(place, (NORTH, SOUTH))[NORTH]
    file = read_coalition_file(admitted(place, north.path, INSTITUTE))
    free: list[bool] = []

    def writing(path: Path, data: bytes) -> None:
        del data
        with path.with_name(f".{path.name}.lock").open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                free.append(False)
            else:
                free.append(True)

    monkeypatch.setattr(signed_successors, "write_file", writing)
    signed_successors.record_signed_draft(north, NORTH, file.draft)
    assert free == [False]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_conflicting_successor_is_rejected_after_first_is_adopted(order: tuple[int, int]) -> None:
    """All signed both, which none may. A reader that has one never has the other, in whichever order they come."""
    world = MemoryCoalition((NORTH, SOUTH))
    both = [build_next_epoch(world, START + number) for number in (0, 1)]
    holdings = RecordSet(ENGINES)
    holdings.adopt_epoch(world.genesis)
    taken, other = (both[number] for number in order)
    assert holdings.adopt_epoch(taken).number == 1
    with pytest.raises(VerificationError):
        holdings.adopt_epoch(other)
    assert [record.id for record in holdings.list_epoch_records()] == [world.genesis.id, taken.id]
    assert not holdings.has_epoch(other.id)


def test_certificate_rejects_same_key_for_signing_and_transport(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    card = read_node_card(homes[NORTH])
    assert card.transport_key != card.node_key.value
    author = create_signing_context(homes[NORTH]).load_organization_identity(
        None, read_coalition_file(homes[NORTH].coalition).coalition
    )
    one = dataclasses.replace(card, transport_key=card.node_key.value)
    with pytest.raises(ConfigError, match="same key for network transport and for signing"):
        sign_node_certificate(author, one, START, days=1, number=9)


def test_installed_packages_are_measured_when_definitions_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in a process that has loaded nothing yet.
    anew = functools.cache(measurement.get_process_distributions.__wrapped__)
    monkeypatch.setattr(measurement, "get_process_distributions", anew)
    (tmp_path / "definitions.py").write_text("a = 1\n")
    govern(dg.Definitions(), code_root=tmp_path)
    (tmp_path / "late-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(str(tmp_path))
    at_a_step = measure_context(measure_code(tmp_path)).distributions_count
    assert measurement.measure_distributions(sys.path).count == at_a_step + 1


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
