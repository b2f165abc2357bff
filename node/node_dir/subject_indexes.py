"""Stores indexes of the people (data subjects) in a version, searches and compares them, and loads filter lists.

Each file is named by its digest and never changes. `comity.libraries.data_subjects.subject_index` defines the format.
"""

from __future__ import annotations

import contextlib
import hashlib
import mmap
import os
import threading
from collections.abc import Collection, Generator, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final, Literal, NamedTuple

from comity.libraries.data_subjects.index_entries import count_subjects, iter_missing_subjects, split_entries
from comity.libraries.data_subjects.person_hashes import PERSON_HASH_BYTES, decode_hashes
from comity.libraries.data_subjects.subject_index import (
    ENTRIES_PER_ID_MAX,
    HASH_BYTES,
    HEADER_BYTES_MAX,
    INDEX_BYTES_MAX,
    LIST_ENTRIES_MAX,
    LIST_HASH_BYTES,
    IndexHeader,
    has_subject,
    hash_subject,
    parse_index_header,
)
from comity.node.client.permit_values import FilterListValues
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.subject_index_schemas import IndexPartRequest
from comity.node.node_dir.data_keys import derive_data_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import OWNER_ONLY, read_file, sync_folder, translate_os_errors
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256

ASSUMED_PADDED_WIDTHS: Final = range(2, 21)
"""The lengths that zero-padded IDs may have in an index that doesn't record them. 20 digits hold any 64-bit integer."""
COMPARISONS_CACHED: Final = 1_024
"""How many counts and comparisons are cached. Every health check needs them, and index files never change."""
_LOAD_LOCK: Final = threading.Lock()
"""Lists are loaded one at a time, so that parallel steps don't multiply the memory use or slow the worker thread."""


class _IndexFile(NamedTuple):
    """An index file as it is now. If the file is modified, cached results no longer match."""

    path: Path
    digest: bytes
    size: int
    changed_at_ns: int


def compute_index_salt(start: str, partition: str) -> str:
    """Compute a salt, unique to one version, for hashing the person IDs in that version.

    The salt is derived from the partition key and from `start`. `start` is the ID of the record that the node signed
    when work on the version began.

    Later versions of a filter list don't use their own salts. They reuse the previous version's salt instead.
    """
    return sha256(parse_hex_id(start, "start") + partition.encode()).hex()


def write_index_chunk(home: NodeDirectory, request: IndexPartRequest) -> bool:
    """Write one uploaded chunk of an index of person IDs, and return whether the index is now complete.

    Sending a chunk again is safe.

    Raises:
        `RequestRefusedError`: `form_invalid` if the chunk does not follow the previous one, or the index does not match
            its digest.
        `ConfigError`: if the file cannot be written.
    """
    digest = parse_hex_id(request.digest, "digest")
    path = home.get_subject_index_path(digest)
    end = request.offset + len(request.data)
    if not 0 <= request.offset < end <= request.size <= INDEX_BYTES_MAX:
        raise RequestRefusedError(
            "form_invalid",
            "Invalid upload of an index of person IDs. The part must lie within the index, and the index"
            f" can be at most {INDEX_BYTES_MAX} bytes.",
            422,
        )
    if path.exists():
        return True
    partial_path = path.with_suffix(".part")
    with translate_os_errors(path, "written"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        with os.fdopen(
            os.open(partial_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, OWNER_ONLY), "r+b"
        ) as file:
            if request.offset > file.seek(0, os.SEEK_END):
                raise RequestRefusedError(
                    "form_invalid", "offset: the previous part has not been uploaded", 422
                )
            file.seek(request.offset)
            file.write(request.data)
            if end < request.size:
                return False
            file.seek(0)
            if hashlib.file_digest(file, "sha256").digest() != digest:
                partial_path.unlink()
                raise RequestRefusedError(
                    "form_invalid", "digest: the uploaded parts don't match this digest", 422
                )
            os.fsync(file.fileno())
        partial_path.replace(path)
        sync_folder(path.parent)
    return True


def require_index_uploaded(home: NodeDirectory, digest: str, salts: Collection[str]) -> None:
    """Check that a version's index of person IDs has been uploaded, before a record refers to it.

    Raises:
        `RequestRefusedError`: `form_invalid` if the index is missing or belongs to another version.
    """
    header = read_index_header(home, parse_hex_id(digest, "subjects"))
    if header is None or header.salt not in salts:
        raise RequestRefusedError(
            "form_invalid",
            "subjects: the node has no index with this digest for this version. Upload the index of person"
            " IDs before recording the version.",
            422,
        )


def search_subject_index(
    home: NodeDirectory, digest: bytes, subject: str
) -> tuple[str, bool] | Literal["missing", "changed", "key_missing"]:
    """Check whether a person's ID is in the index of the people in a version.

    Returns:
        A pair of the indexed column's name and whether the ID was found. If the index cannot be searched, the result is
            instead a code that gives the reason.
    """
    try:
        with _map_file(home.get_subject_index_path(digest)) as index:
            header = parse_index_header(index[:HEADER_BYTES_MAX])
            if header is None or hashlib.sha256(index).digest() != digest:
                return "changed"
            key = derive_data_key(home, header.salt)
            if hash_subject(key, "").hex() != header.check:
                return "key_missing"
            return header.column, has_subject(index, key, subject)
    except ConfigError:
        return "key_missing"
    except OSError:
        return "missing"
    except ValueError:
        # `mmap` raises this error for an empty file.
        return "changed"


def read_index_column(home: NodeDirectory, digest: bytes) -> str:
    """Return the name of the column that an index of person IDs covers, or `""` if the index cannot be read."""
    return getattr(read_index_header(home, digest), "column", "")


def read_index_header(home: NodeDirectory, digest: bytes) -> IndexHeader | None:
    """Return the header of an index of person IDs, or `None` if the index cannot be read."""
    with contextlib.suppress(OSError), home.get_subject_index_path(digest).open("rb") as file:
        return parse_index_header(file.read(HEADER_BYTES_MAX))
    return None


def read_person_hashes(home: NodeDirectory, digest: bytes) -> tuple[str, set[int]] | None:
    """Return a filter list's key check, and its entries in all spellings as the person index hashes them.

    The result is `None` if the index cannot be read, was modified, or is too old to have normalized spellings.
    """
    with contextlib.suppress(OSError, ValueError), _map_file(home.get_subject_index_path(digest)) as index:
        header = parse_index_header(index[:HEADER_BYTES_MAX])
        if header is not None and header.spellings and hashlib.sha256(index).digest() == digest:
            words = decode_hashes(index[index.find(b"\n") + 1 :])
            return header.check, set(words[:: HASH_BYTES // PERSON_HASH_BYTES])
    return None


def count_index_entries(home: NodeDirectory, digest: bytes) -> int | None:
    """Return the number of people in an index, or `None` if the index cannot be read or was modified."""
    with contextlib.suppress(OSError, ValueError):
        return _count_entries(_stat_index(home, digest))
    return None


def compare_indexes(home: NodeDirectory, old: bytes, new: bytes) -> tuple[int, bytes] | None:
    """Return how many people two indexes have in common, and a digest of the entries that only `old` has.

    The result is `None` if either index cannot be read or was modified, or if they were built with different keys.
    """
    if can_compare_indexes(home, old, new):
        with contextlib.suppress(OSError, ValueError):
            return _compare_entries(_stat_index(home, old), _stat_index(home, new))
    return None


def can_compare_indexes(home: NodeDirectory, *digests: bytes) -> bool:
    """Check whether some indexes are all intact, and were built with the same key."""
    checks = {getattr(read_index_header(home, digest), "check", None) for digest in digests}
    if len(checks) != 1 or None in checks:
        return False
    return all(count_index_entries(home, digest) is not None for digest in digests)


def iter_index_difference(home: NodeDirectory, digest: bytes, other: bytes) -> Iterator[list[bytes]]:
    """Yield groups of the hashed IDs that one index has and another lacks. Call `can_compare_indexes` first.

    Raises:
        `OSError`, `ValueError`: if an index cannot be read.
    """
    with (
        _map_file(home.get_subject_index_path(digest)) as index,
        _map_file(home.get_subject_index_path(other)) as other_index,
    ):
        yield from iter_missing_subjects(index, other_index)


def cache_index_comparisons(home: NodeDirectory, digest: bytes, others: Iterable[bytes]) -> None:
    """Count an index and compare it with others, so that the worker thread later finds the results in the cache."""
    count_index_entries(home, digest)
    for other in others:
        compare_indexes(home, other, digest)
        compare_indexes(home, digest, other)


def _stat_index(home: NodeDirectory, digest: bytes) -> _IndexFile:
    path = home.get_subject_index_path(digest)
    status = path.stat()
    return _IndexFile(path, digest, status.st_size, status.st_mtime_ns)


@contextlib.contextmanager
def _map_file(path: Path) -> Generator[mmap.mmap]:
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as index:
        yield index


@lru_cache(maxsize=COMPARISONS_CACHED)
def _count_entries(file: _IndexFile) -> int | None:
    with _map_file(file.path) as index:
        return count_subjects(index) if hashlib.sha256(index).digest() == file.digest else None


@lru_cache(maxsize=COMPARISONS_CACHED)
def _compare_entries(old: _IndexFile, new: _IndexFile) -> tuple[int, bytes]:
    kept = _count_entries(old) or 0
    missing = hashlib.sha256()
    if old != new:
        with _map_file(old.path) as old_index, _map_file(new.path) as new_index:
            for lost in iter_missing_subjects(old_index, new_index):
                kept -= len(lost)
                missing.update(b"".join(lost))
    return kept, missing.digest()


def load_filter_list_values(
    home: NodeDirectory, digest: bytes, *, match_any_spelling: bool
) -> FilterListValues:
    """Load the hashed person IDs from a filter list's index file, for a step that filters rows by that list.

    A long list takes too long to load on the worker thread.

    Args:
        match_any_spelling: Whether the step must also match IDs that are formatted differently from those in the list.

    Raises:
        `ConfigError`: if the index is missing, modified, too long, or built with a different secret. Also raised if
            `match_any_spelling` is set but the index is too old to support it.
    """
    with _LOAD_LOCK:
        data, _ = read_file(
            home.get_subject_index_path(digest),
            HEADER_BYTES_MAX + ENTRIES_PER_ID_MAX * LIST_ENTRIES_MAX * HASH_BYTES,
        )
        header = parse_index_header(data[:HEADER_BYTES_MAX])
        key = derive_data_key(home, header.salt) if header is not None else b""
        if header is None or sha256(data) != digest or hash_subject(key, "").hex() != header.check:
            raise ConfigError(
                "its index was modified or was built with a different secret, so the person IDs in the list"
                " cannot be looked up"
            )
        hashes, spellings = split_entries(data)
    if len(hashes) > LIST_ENTRIES_MAX * LIST_HASH_BYTES:
        raise ConfigError(f"it has more than {LIST_ENTRIES_MAX:,} entries")
    if match_any_spelling and hashes and not header.spellings:
        raise ConfigError(
            "it was created by an earlier version of Comity, so it would miss IDs that are formatted"
            " differently"
        )
    widths = ASSUMED_PADDED_WIDTHS if header.padded_widths is None else header.padded_widths
    return FilterListValues(
        key,
        hashes,
        header.pseudonyms,
        spellings,
        padded_widths=list(widths),
        kinds=list(header.kinds),
        formats=list(header.formats),
        has_non_ascii=header.non_ascii,
        column=header.column,
    )
