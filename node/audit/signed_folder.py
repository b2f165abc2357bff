"""Creates a report's output folder (`--out`), signs its file digests, and detects changed or missing files.

The folder contains three things:

- The report's files.
- A `statement.json` file that lists their digests.
- A bundle that proves who signed `statement.json`.

The signature is a signed record that has the digest of `statement.json` in its `shown` field. This record has the kind
`observation` (a signed statement of fact), and is not saved in any node's store.

Spec: docs/spec/report.md section 2.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.bundles.engine_ids import verify_with_pinned_engines
from comity.attestation.bundles.offline import BundleReport, verify_bundle
from comity.attestation.bundles.roots import Roots
from comity.node.audit.bundling import ReportBundleBuilder
from comity.node.node_dir.private_files import read_file
from comity.node.store.history import HistoryReader, StoredRecord, decode_stored_record
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.exchange.bundle import SerializedBundle
from comity.protocol.limits import BUNDLE_BYTES_MAX
from comity.protocol.serialization.identifiers import sha256

STATEMENT_FILE: Final = "statement.json"
PROOF_FILE: Final = "statement.bundle"
ROOTS_FILE: Final = "roots.toml"
_FILE_NAME_PATTERN: Final = re.compile(r"(?:[a-z]+/)?[a-z0-9][a-z0-9_.-]*")
_CONVERSION_HINT: Final = (
    ". If a program re-saved the file or converted its line endings, verify the original instead"
)


class FolderStatement(msgspec.Struct, kw_only=True):
    """The fields common to the signed `statement.json` files of audit reports and usage reports.

    Audit reports use format 10, and usage reports use format 1. The older audit report formats differ as follows:

    - Format 9 has no rows for keys, and no status for agents' extracts.
    - Format 8 has no `delivery` column or any later column, and ignores the deliveries of `comity export`.
    - Format 7 has no `status` column or any later column, and ignores stopped steps.
    - Format 6 takes the report's text from older phrase and template files, such as `phrases_6.toml`. It has no
      `workloads` or `images` column.
    - Format 5 has no `classes_left` column.
    - Format 4 has no fixed wording, so a verifier can't reproduce the report's sentences and doesn't check them.
    - Format 3 has no reviewers.
    - Format 2 has no log.
    - Format 1 is handled by `comity.node.audit.legacy.rows_v1`.

    Attributes:
        files: the SHA-256 digest of each file, by its path in the folder.
        v: the format version.
    """

    v: Literal[1, 2, 3, 4, 5, 6, 7, 8, 9, 10] = 1
    claim: Literal["audit", "usage"]
    member: str
    coalition: str
    made: int
    files: dict[str, str] = {}


@contextmanager
def create_output_folder(out: Path) -> Generator[Path]:
    """Yield a temporary folder that only the current user can access, and move its contents to `out` on success.

    Raises:
        ConfigError: if `out` exists and is not an empty folder.
    """
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise ConfigError(
            f"{out} already exists, so nothing was written. Use --out to specify a new or empty directory."
        )
    destination = out.resolve()
    destination.parent.mkdir(parents=True, exist_ok=True)
    staging = Path(tempfile.mkdtemp(prefix=f".{destination.name}.", dir=destination.parent))
    try:
        yield staging
        if not destination.exists():
            staging.rename(destination)
        else:
            # Move the files instead of replacing the folder, which may be a mount point or the working directory.
            for path in sorted(staging.iterdir(), key=lambda path: path.name == STATEMENT_FILE):
                shutil.move(path, destination)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def sign_folder(
    folder: Path,
    statement: FolderStatement,
    identity: SigningIdentity,
    store: HistoryReader,
    bundler: ReportBundleBuilder,
) -> None:
    """Write a signed statement of the digests of all files in `folder`, and the bundle that proves the signature."""
    paths = sorted(path for path in folder.rglob("*") if path.is_file())
    statement.files = {path.relative_to(folder).as_posix(): hash_file(path) for path in paths}
    data = msgspec.json.format(msgspec.json.encode(statement), indent=1) + b"\n"
    body = Observation(salt=NO_SALT, claim=statement.claim, shown=sha256(data))
    record = identity.create_record("observation", body, statement.made, outcome="observed")
    signed: Any = decode_stored_record(record.to_bytes())
    store.cache[record.id] = signed
    ((targets, records),) = bundler.iter_bundles([record.id])
    (folder / STATEMENT_FILE).write_bytes(data)
    (folder / PROOF_FILE).write_bytes(bundler.encode_bundle(targets, records))


@dataclass(frozen=True, slots=True)
class VerifiedBundle:
    report: BundleReport
    targets: list[StoredRecord]
    epochs: list[StoredRecord]
    records: dict[bytes, StoredRecord]


def read_verified_bundle(folder: Path, name: str, roots: Roots) -> VerifiedBundle:
    """Read and verify the bundle file `name` in a report's folder, and return its records.

    Raises:
        DecodeError, VerificationError: if `verify_bundle` rejects the bundle. The message includes the file name.
    """
    data, _ = read_file(folder / name, BUNDLE_BYTES_MAX)
    try:
        report = verify_with_pinned_engines(partial(verify_bundle, data, roots))
    except DecodeError as exc:
        raise DecodeError(f"{name} is corrupt or is not a bundle") from exc
    except VerificationError as exc:
        exc.args = (f"{name}: {exc}",)
        raise
    bundle = msgspec.msgpack.decode(data, type=SerializedBundle)
    records = {
        record.id: record for record in map(decode_stored_record, bundle.records) if record is not None
    }
    epochs = [epoch for epoch in map(decode_stored_record, bundle.epochs) if epoch is not None]
    return VerifiedBundle(report, [records[i] for i in bundle.targets], epochs, records)


def verify_folder_statement(folder: Path, roots: Roots) -> tuple[FolderStatement, list[str]]:
    """Verify a report folder's signature and file digests, and return its statement and any unlisted files.

    Raises:
        ConfigError: if the folder has no statement.
        DecodeError, VerificationError: if anything in the folder differs from what was signed.
    """
    if not (folder / STATEMENT_FILE).is_file():
        raise ConfigError(
            f"{folder} does not contain {STATEMENT_FILE}."
            " Specify a directory created by `comity audit` or `comity usage`."
        )
    proof = read_verified_bundle(folder, PROOF_FILE, roots)
    signed = proof.targets[0]
    data = read_file(folder / STATEMENT_FILE, BUNDLE_BYTES_MAX)[0]
    if not isinstance(signed.body, Observation) or signed.body.shown != sha256(data):
        raise build_folder_error(f"{STATEMENT_FILE} is not the statement that was signed{_CONVERSION_HINT}")
    statement = decode_report_json(data, FolderStatement, STATEMENT_FILE)
    certificate = getattr(proof.records.get(signed.authority or b""), "body", None)
    signed_as = (signed.header.member, signed.header.at, signed.body.claim)
    if signed_as != (statement.member, statement.made, statement.claim) or not isinstance(
        certificate, NodeCertificate
    ):
        raise build_folder_error(
            f"{STATEMENT_FILE} was not signed by a node that belongs to {statement.member}"
        )
    for name, digest in statement.files.items():
        if not _FILE_NAME_PATTERN.fullmatch(name) or not (folder / name).is_file():
            raise build_folder_error(f"the file {name} is missing")
        if hash_file(folder / name) != digest:
            raise build_folder_error(f"the file {name} was changed after it was signed{_CONVERSION_HINT}")
    present_files = (path.relative_to(folder).as_posix() for path in folder.rglob("*") if not path.is_dir())
    return statement, sorted(set(present_files) - {STATEMENT_FILE, PROOF_FILE, *statement.files})


def decode_report_json[T](data: bytes, schema: type[T], name: str) -> T:
    try:
        return msgspec.json.decode(data, type=schema)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as exc:
        raise DecodeError(
            f"{name} could not be parsed, possibly because it was written by a newer version of Comity: {exc}"
        ) from exc


def build_folder_error(detail: str) -> VerificationError:
    return VerificationError("folder_wrong", detail)
