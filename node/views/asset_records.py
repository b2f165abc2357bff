"""The records about each asset: its versions, the intents and actuations that read one, and the copies for partners.

The store finds records by the versions that they name, not by asset. So the node also files them under the name of the
asset, every hour and when somebody asks. No step waits for that, and a store of an earlier release needs no new table.

The records are read without another check: each was verified when it was stored. These are functions of the core.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from comity.attestation.machines.releasing import MEMBER, RELEASED_TO
from comity.node.core.core import Core
from comity.node.core.service import Service
from comity.node.store.port import Cursor, Filed
from comity.protocol.encoding import pack
from comity.protocol.identifiers import sha256

PORTION: Final = 1_000
"""The number of records to read before other work gets its turn: some hundredths of a second of the worker's thread."""
KNOWN_MAX: Final = 65_536
"""Versions whose assets are remembered while records are filed."""
COPIES: Final = "*"
"""The name under which the copies of all assets are filed together. No asset has it."""
INDEXED: Final = "*subjects"
"""The name under which all versions with an index of subjects are filed together."""
_MARK: Final = "filed by asset"
"""The name of the cursor that says up to which place records were filed. No peer has a space in its name."""


class Content(msgspec.Struct, frozen=True, gc=False):
    bound_by: str | None = None


class Metering(msgspec.Struct, frozen=True, gc=False):
    authority: bytes


class Made(msgspec.Struct, frozen=True, gc=False):
    """The needed fields of an `Actuation`."""

    intent: bytes
    asset: str
    generation: int
    content: Content
    metering: Metering
    inputs: tuple[bytes, ...] = ()
    partition: str = ""
    subjects: bytes = b""


class AskedItem(msgspec.Struct, frozen=True, gc=False):
    inputs: tuple[bytes, ...] = ()


class AskedClass(msgspec.Struct, frozen=True, gc=False):
    asset: str
    items: tuple[AskedItem, ...]
    inputs: tuple[bytes, ...] = ()

    def reads(self) -> set[bytes]:
        return {*self.inputs, *(each for item in self.items for each in item.inputs)}


class Asked(msgspec.Struct, frozen=True, gc=False):
    """The needed fields of an `Intent`."""

    credential: bytes
    purpose: str
    classes: tuple[AskedClass, ...]


class Said(msgspec.Struct, frozen=True, gc=False):
    """The needed fields of an `Observation`."""

    claim: str
    parameters: dict[str, Any] = {}  # msgspec copies it


class JudgedOutcome(msgspec.Struct, frozen=True, gc=False):
    mode: str


class Judged(msgspec.Struct, frozen=True, gc=False):
    outcome: JudgedOutcome


class Cast(msgspec.Struct, frozen=True, gc=False):
    """The needed fields of a `Vote`."""

    t: int
    judgements: tuple[Judged, ...]


class State(msgspec.Struct, frozen=True, gc=False):
    purpose: str


class Heading(msgspec.Struct, frozen=True, gc=False):
    """The needed fields of a header."""

    subject: tuple[bytes, ...] = ()
    outcome: str | None = None
    governance: State | None = None


T = TypeVar("T")


def read(data: bytes | None, form: type[T]) -> T | None:
    """The needed fields of a header or a body; None if the body was erased or is sealed."""
    try:
        return msgspec.msgpack.decode(data, type=form) if data is not None else None
    except msgspec.DecodeError:
        return None


def copy_of(row: Filed) -> tuple[bytes, str] | None:
    """The version that a partner gets a copy of, and the partner, if an observation says so."""
    heading, said = read(row.header, Heading), read(row.body, Said)
    if heading is None or said is None or said.claim != RELEASED_TO or heading.outcome != "observed":
        return None
    return heading.subject[0], str(said.parameters.get(MEMBER, ""))


def records_about(core: Core, asset: str) -> Iterator[list[Filed]]:
    """The filed records of an asset, in portions, in the order in which they were stored."""
    return in_portions(core, _subject(core, asset))


def indexed_after(core: Core, after: int, limit: int) -> list[Filed]:
    """The filed actuations that name an index of subjects, after a place."""
    return core.store.filed(_subject(core, INDEXED), after, limit)


def in_portions(core: Core, subject: bytes) -> Iterator[list[Filed]]:
    """The records under a subject, in the order in which they were stored."""
    after = 0
    while page := core.store.filed(subject, after, PORTION):
        yield page
        if len(page) < PORTION:
            return
        after = page[-1].place


def file_records(core: Core) -> Iterator[None]:
    """File the records that were stored since the last time, a portion at each step."""
    mark = core.store.cursor(_MARK, core.coalition)
    after = mark.position if mark is not None else 0
    assets: dict[bytes, str] = {}
    while page := core.store.stored(after, PORTION):
        after = page[-1].place
        if len(assets) > KNOWN_MAX:
            assets.clear()
        made = {row.id: body for row in page if row.kind == "actuation" and (body := read(row.body, Made))}
        assets |= {record_id: body.asset for record_id, body in made.items()}
        filed: list[tuple[bytes, int]] = []
        for row in page:
            body = made.get(row.id)
            names = {_asset_of(core, each, assets) for each in _versions_in(row, body)}
            if body is not None:
                names |= {body.asset, INDEXED if body.subjects else ""}
            elif names and row.kind == "observation":
                names.add(COPIES)
            filed += [(_subject(core, name), row.place) for name in names if name]
        with core.store.batch():
            core.store.file_places(filed)
            core.store.set_cursor(_MARK, core.coalition, Cursor(b"", after))
        yield


async def file_in_turns(service: Service) -> None:
    """File new records, so that few are left to file when somebody asks."""
    filing = file_records(service.core)
    while await service.call(partial(next, filing, "end")) is None:
        pass


def _versions_in(row: Filed, made: Made | None) -> set[bytes]:
    """The versions that a record reads or releases."""
    if made is not None:
        return set(made.inputs)
    if row.kind == "intent":
        asked = read(row.body, Asked)
        return {each for group in asked.classes for each in group.reads()} if asked is not None else set()
    copied = copy_of(row) if row.kind == "observation" else None
    return {copied[0]} if copied is not None else set()


def _asset_of(core: Core, version: bytes, assets: dict[bytes, str]) -> str:
    """The asset of a version; empty if the version is not held."""
    if version not in assets:
        (body,) = [read(record.body_bytes, Made) for record in core.store.get([version])] or [None]
        assets[version] = body.asset if body is not None else ""
    return assets[version]


def _subject(core: Core, asset: str) -> bytes:
    """The subject under which the records of an asset are filed. It is longer than any subject in a header."""
    return b"asset" + sha256(pack([core.coalition, asset]))
