"""Seals the versions that exist in a store of files or in an exchange, and unseals them again.

Each file is replaced at once, so a kill leaves either form of it. Both forms have the same records. The node's secrets
are at hand, and no key is asked for.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

from comity.node.client import NodeClient
from comity.protocol.errors import ConfigError
from comity.protocol.execution import Actuation
from comity.protocol.sealing import Heading, secret_id
from comity.protocol.sidecar import decode_sidecar
from comity.steps.storage.disk.asset_folder import (
    SIDECAR_ENDING,
    VERSIONS_FOLDER,
    AssetFolder,
    kept_versions,
    read_file,
    read_sidecar,
    results_folder,
    unfinished,
)
from comity.steps.storage.disk.large_files import FILE_BYTES_MAX, ReadFile
from comity.steps.storage.disk.locks import alone_in
from comity.steps.storage.disk.sealed_files import SealedFile, sealed_at, sealed_in, sealing
from comity.steps.storage.exchange.bucket import BucketExchange
from comity.steps.storage.exchange.shared_locations import location
from comity.steps.storage.generations import made_in
from comity.steps.storage.port import FileError

_BESIDE: Final = (VERSIONS_FOLDER, ".next", ".results")
"""Folders whose files belong to a file above them."""

Told = Callable[[str, int, int], object]


@dataclass(slots=True)
class Changed:
    """The number of files that were changed and that needed no change, and why others were left."""

    changed: int = 0
    already: int = 0
    problems: list[str] = field(default_factory=list[str])


def seal(place: str, client: NodeClient, secret: bytes, told: Told) -> Changed:
    """Seal the own versions in a folder or a bucket that a policy seals, with the earlier and staged ones beside them.

    Raises:
        ConfigError: there is no such place.
        NodeError: the node does not answer.
    """
    where, done = location("the place", place), Changed()
    bucket = BucketExchange(where) if "://" in where else None
    names = list(bucket.names()) if bucket else [str(each) for each in _with_sidecars(_folder(where))]
    for number, name in enumerate(names):
        told("sealing", number, len(names))
        try:
            _seal_copy(bucket, name, client, secret, done) if bucket else _seal_slot(
                Path(name), client, secret, done
            )
        except (FileError, OSError) as exc:
            done.problems.append(str(exc))
    return done


def _folder(where: str) -> Path:
    if not Path(where).is_dir():
        raise ConfigError(f"{where} is not a folder: name the `base` of your store, or an exchange")
    return Path(where)


def _files(root: Path, *, beside: bool) -> Iterator[Path]:
    def fail(exc: OSError) -> None:
        raise ConfigError(f"{exc.filename} cannot be listed: {exc.strerror}")

    for folder, folders, names in os.walk(root, onerror=fail):
        folders[:] = sorted(name for name in folders if beside or name not in _BESIDE)
        yield from (Path(folder, name) for name in sorted(names))


def _with_sidecars(root: Path) -> Iterator[Path]:
    sidecars = (each for each in _files(root, beside=False) if each.name.endswith(SIDECAR_ENDING))
    return (each.with_name(each.name.removesuffix(SIDECAR_ENDING)) for each in sidecars)


def _to_seal(client: NodeClient, sidecars: list[bytes]) -> Actuation | None:
    """A version among some of one partition that a policy seals; None if there is none."""
    made = {decode_sidecar(each).actuation.hex(): said[1] for each in sidecars if (said := made_in(each))}
    return next((made[each] for each in client.sealed_versions(list(made))), None)


def _sealed(file: ReadFile, made: Actuation, secret: bytes) -> bytes:
    """A file in its sealed form, which was opened once: it is about to replace the only plaintext."""
    heading = Heading(made.asset, secret_id(secret) + bytes.fromhex(file.digest), made.partition)
    sealed = io.BytesIO()
    sealing(file.data, file.digest, heading, heading.key(secret))(sealed)
    again = sealed_in(file.path, sealed.getvalue())
    if again is None or again.opened(heading.key(secret)).data != file.data:
        raise FileError(f"{file.path} does not open after it was sealed, and stays as it is")
    return sealed.getvalue()


def _seal_slot(path: Path, client: NodeClient, secret: bytes, done: Changed) -> None:
    made = _to_seal(client, [read_sidecar(each) or b"" for each in (path, *kept_versions(path))])
    if made is None:
        return
    with alone_in(path.parent):
        for each in (
            path,
            *kept_versions(path),
            *results_folder(path).glob("[0-9a-f]" * 64),
            *unfinished(path),
        ):
            if sealed_at(each) is not None:
                done.already += 1
            elif os.path.lexists(each):
                before = each.lstat()
                if (file := read_file(each)) is not None:
                    _replace(each, before, _sealed(file, made, secret))
                    done.changed += 1


def _seal_copy(bucket: BucketExchange, name: str, client: NodeClient, secret: bytes, done: Changed) -> None:
    made = _to_seal(client, [bucket.sidecar(name) or b""])
    file, sidecar = (bucket.read(name, FILE_BYTES_MAX) if made is not None else None) or (None, b"")
    if isinstance(file, SealedFile):
        done.already += 1
    elif file is not None and made is not None:
        # This also deletes the bytes of the version before.
        bucket.write(name, _sealed(file, made, secret), sidecar)
        done.changed += 1


def _replace(path: Path, before: os.stat_result, data: bytes) -> None:
    """Replace a file, unless a writer has replaced it meanwhile. Writers of copies take no lock that others see."""

    def write(file: BinaryIO) -> None:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
        if not os.path.samestat(before, path.lstat()):
            raise FileError(f"{path} was replaced meanwhile: run the command again")

    partial = path.with_name(f".{before.st_ino:x}.partial")
    with suppress(FileNotFoundError):
        # A command that was killed has left it.
        partial.unlink()
    AssetFolder(path.parent, shared=False).write(path, write, through=partial)


def unseal(place: str, secrets: Mapping[bytes, bytes], told: Told) -> Changed:
    """Replace each sealed file below a folder by its plaintext. It needs no node, and no sidecar.

    Raises:
        ConfigError: there is no such folder.
    """
    done = Changed()
    paths = [
        each for each in _files(_folder(place), beside=True) if not each.name.endswith((".part", ".partial"))
    ]
    for number, path in enumerate(paths):
        told("unsealing", number, len(paths))
        try:
            before = path.lstat()
            if (file := sealed_at(path)) is None:
                continue
            if (secret := secrets.get(file.heading.secret)) is None:
                raise FileError(
                    f"{path} is {file.heading.asset}, under the secret {file.heading.secret.hex()}. It is a partner's"
                    " file, or only a newer backup has that secret"
                )
            _replace(path, before, file.opened(file.heading.key(secret)).data)
            done.changed += 1
        except (FileError, OSError) as exc:
            done.problems.append(str(exc))
    return done
