"""Seals and unseals existing versions in a file store or an exchange, for `comity key seal` and `unseal`.

Each file is replaced atomically, so killing the command leaves the file either fully sealed or fully unsealed. A
version's signed records are the same whether or not its file is sealed. The commands have direct access to the node's
secrets, so they don't have to request keys from the node.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

from comity.node.client import NodeClient
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import MAGIC, SealedFileHeader, compute_secret_id
from comity.protocol.exchange.sidecar import decode_sidecar, read_sidecar_salt, replace_sidecar_salt
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.storage.disk.asset_folder import (
    INTERMEDIATE_FOLDER,
    RESULTS_FOLDER,
    STAGING_FOLDER,
    VERSIONS_FOLDER,
    AssetFolder,
    get_results_folder,
    iter_files,
    iter_files_with_sidecars,
    list_earlier_versions,
    list_staged_files,
    read_materialization_record,
    read_sidecar,
    read_version_into_memory,
)
from comity.steps.storage.disk.large_files import FILE_BYTES_MAX, InMemoryFile
from comity.steps.storage.disk.locks import lock_folder
from comity.steps.storage.disk.sealed_files import (
    SealedFile,
    create_sealing_writer,
    open_if_sealed,
    parse_sealed_file,
)
from comity.steps.storage.exchange.bucket import BucketExchange
from comity.steps.storage.exchange.settings import validate_location
from comity.steps.storage.generations import parse_materialization_record
from comity.steps.storage.interfaces import FileError

_AUXILIARY_FOLDERS: Final = (VERSIONS_FOLDER, STAGING_FOLDER, RESULTS_FOLDER)
"""The subdirectories whose files belong to a data file in the parent directory."""

_PICKLE_HEADER_BYTES: Final = 256
"""The number of leading bytes to search in a pickle. A pickled sealed value always begins within them."""

ProgressCallback = Callable[[str, int, int], object]


@dataclass(slots=True)
class SealingResult:
    """The numbers of files that were changed or needed no change, and the errors for the files that were skipped."""

    changed: int = 0
    already: int = 0
    problems: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class InPlaceSealer:
    """A tool that encrypts one member's existing files for the assets that a policy requires to be sealed.

    The earlier and staged versions next to each file are sealed too.
    """

    client: NodeClient
    member: str
    secret: bytes = field(repr=False)
    result: SealingResult = field(default_factory=SealingResult)

    def seal(self, target: str, on_progress: ProgressCallback) -> SealingResult:
        """Seal the member's versions in the directory or bucket `target`, wherever a policy requires sealing.

        Raises:
            `ConfigError`: if the location doesn't exist.
            `NodeError`: if the node doesn't respond.
        """
        address = validate_location("The location", target)
        bucket = BucketExchange(address) if "://" in address else None
        names = list(
            bucket.iter_copy_names()
            if bucket
            else map(str, iter_files_with_sidecars(_require_directory(address), _AUXILIARY_FOLDERS))
        )
        for number, name in enumerate(names):
            on_progress("sealing", number, len(names))
            with _collect_file_errors(self.result):
                self._seal_bucket_copy(bucket, name) if bucket else self._seal_partition_files(Path(name))
        if bucket is None and self.result.changed + self.result.already:
            with _collect_file_errors(self.result):
                _require_no_plaintext_intermediates(Path(address))
        return self.result

    def _find_version_to_seal(
        self, address: str, sidecars: list[bytes], *, is_unencrypted: bool
    ) -> MaterializationRecord | None:
        """Find out whether a policy requires any of a partition's stored versions to be sealed.

        `sidecars` contains the signed records of each version. The result is the materialization record of the first
        version that must be sealed, or `None` if there is no such version.
        """
        bodies: dict[str, MaterializationRecord] = {}
        for sidecar in sidecars:
            if record := parse_materialization_record(sidecar):
                bodies[decode_sidecar(sidecar).actuation.hex()] = record[1]
        own_versions = [
            version for version, body in bodies.items() if AssetName.from_id(body.asset).member == self.member
        ]
        response = self.client.find_sealed_versions(own_versions)
        if is_unencrypted and own_versions and response.unknown == own_versions:
            raise FileError(
                f"{address} is unencrypted, and the node has no record of it. Materialize the asset again."
            )
        return next((bodies[version] for version in response.versions), None)

    def _seal_partition_files(self, path: Path) -> None:
        sidecars = [read_sidecar(file) or b"" for file in (path, *list_earlier_versions(path))]
        if (
            materialization := self._find_version_to_seal(
                str(path), sidecars, is_unencrypted=_is_unencrypted(path)
            )
        ) is None:
            return
        with lock_folder(path.parent):
            recorded = read_materialization_record(path)
            results = get_results_folder(path).glob("[0-9a-f]" * 64)
            for file in (path, *list_earlier_versions(path), *results, *list_staged_files(path)):
                with _collect_file_errors(self.result):
                    self._seal_file(file, materialization, recorded if file == path else None)

    def _seal_file(
        self, path: Path, materialization: MaterializationRecord, recorded: MaterializationRecord | None
    ) -> None:
        if open_if_sealed(path) is not None:
            self.result.already += 1
        elif os.path.lexists(path):
            original_stat = path.lstat()
            if not isinstance(file := read_version_into_memory(path), InMemoryFile):
                return
            if recorded is not None and recorded.content.digest.hex() != file.digest:
                # The file was modified, or was written in audit mode, so the node would never provide a key for it.
                raise FileError(
                    f"{path} is unencrypted and does not match the recorded version. Materialize the asset"
                    " again."
                )
            _replace_if_unchanged(path, original_stat, _seal_and_verify(file, materialization, self.secret))
            self.result.changed += 1
        else:
            return
        # Remove the stored salt only now that the ciphertext contains it.
        AssetFolder(path.parent, shared=False).save_salt(path, b"")

    def _seal_bucket_copy(self, bucket: BucketExchange, name: str) -> None:
        materialization = self._find_version_to_seal(
            bucket.format_location(name), [bucket.read_sidecar(name) or b""], is_unencrypted=False
        )
        file, sidecar = (bucket.read(name, FILE_BYTES_MAX) if materialization is not None else None) or (
            None,
            b"",
        )
        if isinstance(file, SealedFile):
            self.result.already += 1
            if read_sidecar_salt(sidecar) and bucket.read_sidecar(name) == sidecar:
                # An earlier command was killed after it wrote the data but before it wrote the sidecar.
                bucket.write(name, file.content, replace_sidecar_salt(sidecar, b""))
            bucket.delete_earlier_versions(name, file.digest, unless_prefix=MAGIC)
        elif file is not None and materialization is not None:
            sealed = _seal_and_verify(file, materialization, self.secret)
            if bucket.read_sidecar(name) != sidecar:
                raise FileError(
                    f"{bucket.format_location(name)} was replaced while the command was running. Run the command again."
                )
            # The digest doesn't change, so this write also deletes the data retained for the previous version.
            bucket.write(name, sealed, replace_sidecar_salt(sidecar, b""))
            self.result.changed += 1
            bucket.delete_earlier_versions(name, file.digest, unless_prefix=MAGIC)


@contextmanager
def _collect_file_errors(result: SealingResult) -> Generator[None]:
    """Catch file errors and add them to `result.problems`, so that one failing file doesn't block the others."""
    try:
        yield
    except (FileError, OSError) as exc:
        result.problems.append(str(exc))


def _is_unencrypted(path: Path, header_bytes: int = len(MAGIC)) -> bool:
    """Check whether a file exists and is unencrypted.

    A file counts as unencrypted if its first `header_bytes` bytes don't contain the magic bytes that mark sealed data.
    """
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return MAGIC not in file.read(header_bytes)


def _require_no_plaintext_intermediates(root: Path) -> None:
    """Raise `FileError` if Dagster graphs have left unencrypted intermediate op outputs under `root`.

    These files can't be sealed, because nothing records which assets they belong to.
    """
    folder = root / INTERMEDIATE_FOLDER
    if folder.is_dir() and any(_is_unencrypted(file, _PICKLE_HEADER_BYTES) for file in iter_files(folder)):
        raise FileError(
            f"{folder} contains unencrypted intermediate op outputs, which may include sealed data. Delete"
            " it while no run is in progress."
        )


def _require_directory(address: str) -> Path:
    if not Path(address).is_dir():
        raise ConfigError(
            f"{address} is not a directory. Specify your store's `base` directory or an exchange location."
        )
    return Path(address)


def _seal_and_verify(file: InMemoryFile, materialization: MaterializationRecord, secret: bytes) -> bytes:
    """Return a file's sealed bytes, after checking that they decrypt to the original content.

    The check is needed because the result is about to replace the only plaintext copy.
    """
    heading = SealedFileHeader(
        materialization.asset,
        compute_secret_id(secret) + bytes.fromhex(file.digest),
        materialization.partition,
    )
    sealed = io.BytesIO()
    create_sealing_writer(file.data, file.digest, heading, heading.derive_key(secret), file.salt)(sealed)
    reparsed = parse_sealed_file(file.path, sealed.getvalue())
    if reparsed is None or reparsed.decrypt(heading.derive_key(secret)).data != file.data:
        raise FileError(
            f"{file.path} was left unchanged, because a test decryption of its sealed version failed."
        )
    return sealed.getvalue()


def _replace_if_unchanged(path: Path, original_stat: os.stat_result, data: bytes) -> None:
    """Replace a file's content with `data`, or raise `FileError` if another process replaced the file meanwhile.

    Locking wouldn't prevent such a conflict, because the processes that write copies for partners hold no lock that
    this process can see.
    """

    def write(file: BinaryIO) -> None:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
        if not os.path.samestat(original_stat, path.lstat()):
            raise FileError(f"{path} was replaced while the command was running. Run the command again.")

    partial = path.with_name(f".{original_stat.st_ino:x}.partial")
    # A killed command may have left this file behind.
    partial.unlink(missing_ok=True)
    AssetFolder(path.parent, shared=False).write(path, write, temp_path=partial)


def unseal(target: str, secrets: Mapping[bytes, bytes], on_progress: ProgressCallback) -> SealingResult:
    """Replace each sealed file under the directory `target` with its plaintext. No node or sidecar is needed.

    Raises:
        `ConfigError`: if the directory doesn't exist.
    """
    result = SealingResult()
    paths = [
        path
        for path in iter_files(_require_directory(target))
        if not path.name.endswith((".part", ".partial"))
    ]
    for number, path in enumerate(paths):
        on_progress("unsealing", number, len(paths))
        with _collect_file_errors(result), lock_folder(path.parent):
            original_stat = path.lstat()
            if (file := open_if_sealed(path)) is None:
                continue
            if (secret := secrets.get(file.heading.secret_id)) is None:
                raise FileError(
                    f"{path} contains {file.heading.asset} and is sealed with the secret"
                    f" {file.heading.secret_id.hex()}, which is not available. Either it is a partner's file,"
                    " or that secret is only in a newer backup."
                )
            if (member := AssetName.from_id(file.heading.asset).member) in path.relative_to(target).parts[
                :-1
            ]:
                raise FileError(
                    f"{path} is a copy for partners, who could read it without a permit once it is unsealed."
                    f" If that is what you want, run the command on its {member} directory."
                )
            plaintext = file.decrypt(file.heading.derive_key(secret))
            AssetFolder(path.parent, shared=False).save_salt(path, plaintext.salt)
            _replace_if_unchanged(path, original_stat, plaintext.data)
            result.changed += 1
    return result
