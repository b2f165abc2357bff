"""Extracts a zipped report for `comity verify` and `--after`, and rejects unsafe or oversized zip files.

An auditor opens the report's HTML page with a different program than the one that verifies it. A zip file is therefore
rejected if different programs or operating systems could extract it differently.
"""

from __future__ import annotations

import io
import os
import re
import shutil
import stat
import struct
import tempfile
import unicodedata
import zlib
from collections.abc import Collection, Generator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Final
from zipfile import ZIP_DEFLATED, ZIP_STORED, BadZipFile, ZipFile, ZipInfo

from comity.node.node_dir.private_files import translate_os_errors
from comity.protocol.errors import ConfigError, DecodeError

ENTRIES_MAX: Final = 50_000
DIRECTORY_BYTES_MAX: Final = 16 * 2**20
DEPTH_MAX: Final = 16
UNPACKED_BYTES_MAX: Final = 64 * 2**30
RATIO_MAX: Final = 200
"""The maximum ratio of the total extracted size to the size of the zip file."""
ANY_RATIO_BYTES_MAX: Final = 256 * 2**20
OUTSIDE_FOLDER: Final = "outside of the report"
"""The folder that receives zip entries located outside the report's folder. It cannot collide with a signed file name,
because those never contain a space.
"""

_EXTRACT_HINT: Final = "Extract it with another program, and then verify the report directory."
_RESEND_HINT: Final = "Ask the sender for a zip file that contains only the report."
_PATH_TRAVERSAL: Final = re.compile(r"^/.|^[A-Za-z]:|(^|/)\.\.[. ]*(/|$)")
_WINDOWS_DEVICE_NAME: Final = re.compile(
    r"(?i)(^|/)(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³]) *([./]|$)"
)
_UNPORTABLE: Final = re.compile(r'[\x00-\x1f<>:"|?*]|[. ](/|$)|(^|/)[^/.]{1,6}~\d+(\.[^/.]{1,3})?(/|$)')
"""Matches names that Windows would reject or alter. The last alternative matches short names: on Windows, REPORT~1.HTM
is report.html.
"""
_FINDER_METADATA: Final = re.compile(r"(^|/)(__MACOSX/(.*/)?\._[^/]*|\.DS_Store)$")
_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]+")
_IGNORED_BY_HFS: Final = re.compile(r"[\u200c-\u200f\u202a-\u202e\u206a-\u206f\ufeff]")
_LOCAL_HEADER: Final = struct.Struct("<26xHH")
_DESCRIPTOR_BYTES_MAX: Final = 24
_UNICODE_PATH: Final = 0x7075
_ENCRYPTED: Final = 0x41


def is_zip(path: Path) -> bool:
    """Check whether `path` is a file that starts with a zip signature.

    Raises:
        ConfigError: if the file cannot be read.
    """
    with translate_os_errors(path, "read"):
        if not path.is_file():
            return False
        with path.open("rb") as file:
            return file.read(4) in (b"PK\3\4", b"PK\5\6", b"PK\7\10")


@contextmanager
def extract_if_zipped(path: Path) -> Generator[Path]:
    """Extract a zipped report to a temporary folder and yield the folder, or yield `path` if it is not a zip file.

    Raises:
        ConfigError: if the zip file does not contain exactly one report, exceeds a limit, is encrypted, uses
            unsupported compression, or cannot be extracted to disk.
        DecodeError: if the zip file is corrupt, or an entry is unsafe or ambiguous.
    """
    if not is_zip(path):
        yield path
        return
    with tempfile.TemporaryDirectory(prefix="comity-", ignore_cleanup_errors=True) as folder:
        with translate_os_errors(path, f"unpacked in {tempfile.gettempdir()}"), _BoundedFile(path) as file:
            try:
                _extract_report(file, path.stat().st_size, Path(folder))
            except (ConfigError, DecodeError) as exc:
                raise type(exc)(f"{path}: {exc}") from exc
            except (BadZipFile, EOFError, NotImplementedError, ValueError, struct.error, zlib.error) as exc:
                raise DecodeError(
                    f"{path}: The zip file is corrupt or truncated. Ask the sender for a new copy."
                ) from exc
        yield Path(folder)


class _BoundedFile(io.FileIO):
    """A file that rejects oversized reads, to limit the size of a zip file's entry list.

    The limit is needed because `ZipFile` reads and parses the entire list before its entries can be counted.
    """

    def read(self, size: int | None = -1, /) -> bytes:
        if (size or 0) > DIRECTORY_BYTES_MAX:
            raise ConfigError(
                f"The zip file's entry list is larger than {DIRECTORY_BYTES_MAX:,} bytes. {_EXTRACT_HINT}"
            )
        return super().read(size)


def _extract_report(file: io.FileIO, zip_bytes: int, folder: Path) -> None:
    with ZipFile(file) as archive:
        entries = archive.infolist()
        _require_within_limits(entries, zip_bytes, folder)
        _require_no_gaps(file, entries, archive.start_dir)
        files = _list_file_entries(entries)
        root = _find_report_folder(files.values())
        targets = {entry: folder / _resolve_extraction_path(name, root) for entry, name in files.items()}
        for entry in entries:
            # Open even the entries that are skipped, because opening checks an entry's local header against the entry
            # list.
            with archive.open(entry) as source:
                if target := targets.get(entry):
                    target.parent.mkdir(parents=True, exist_ok=True)
                    with target.open("xb") as copy:
                        shutil.copyfileobj(source, copy)


def _require_within_limits(entries: list[ZipInfo], zip_bytes: int, folder: Path) -> None:
    size = sum(entry.file_size for entry in entries)
    if len(entries) > ENTRIES_MAX:
        raise ConfigError(f"The zip file has more than {ENTRIES_MAX:,} entries. {_RESEND_HINT}")
    if size > UNPACKED_BYTES_MAX:
        raise ConfigError(
            f"The zip file expands to more than {UNPACKED_BYTES_MAX:,} bytes. Ask the sender for a report that covers a"
            " shorter period."
        )
    if size > max(ANY_RATIO_BYTES_MAX, RATIO_MAX * zip_bytes):
        raise ConfigError(f"The zip file expands to more than {RATIO_MAX} times its size. {_RESEND_HINT}")
    if size > shutil.disk_usage(folder).free:
        raise ConfigError(
            f"There is not enough space in {folder.parent} to extract {size:,} bytes. Set TMPDIR to a directory with"
            " more free space."
        )
    if any(entry.flag_bits & _ENCRYPTED for entry in entries):
        raise ConfigError(f"The zip file is encrypted. {_EXTRACT_HINT}")
    if any(entry.compress_type not in (ZIP_STORED, ZIP_DEFLATED) for entry in entries):
        raise ConfigError(f"The zip file uses a compression method other than Deflate. {_EXTRACT_HINT}")


def _require_no_gaps(file: io.FileIO, entries: list[ZipInfo], list_offset: int) -> None:
    """Raise `BadZipFile` if the zip file's entries overlap or have unexpected data between them.

    A streaming extractor would also extract an unlisted entry that is hidden between the listed ones.
    """
    end = 0
    for offset, size in sorted((entry.header_offset, entry.compress_size) for entry in entries):
        _require_adjacent(end, min(offset, list_offset))
        file.seek(min(offset, list_offset))
        end = offset + _LOCAL_HEADER.size + sum(_LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))) + size
    _require_adjacent(end, list_offset)


def _require_adjacent(end: int, start: int) -> None:
    if start - end not in range(_DESCRIPTOR_BYTES_MAX + 1):
        raise BadZipFile("entries overlap or have unexpected data between them")


def _list_file_entries(entries: list[ZipInfo]) -> dict[ZipInfo, PurePosixPath]:
    """Return the validated path of each file entry in a zip file, excluding macOS Finder metadata."""
    files: dict[ZipInfo, PurePosixPath] = {}
    seen_names: dict[str, tuple[PurePosixPath, ZipInfo | None]] = {}
    for entry in entries:
        name = _validate_entry_name(entry)
        if entry.filename.endswith(("/", "\\")):
            continue
        for owner in ((name, entry), *((parent, None) for parent in name.parents)):
            first = seen_names.setdefault(_normalize_file_name(str(owner[0])), owner)
            if first != owner:
                raise _build_unsafe_entry_error(owner[0], f"collides with {str(first[0])!r:.200}")
        if not _FINDER_METADATA.search(str(name)):
            files[entry] = name
    return files


def _validate_entry_name(entry: ZipInfo) -> PurePosixPath:
    name = entry.orig_filename.replace("\\", "/")
    extra = memoryview(entry.extra)
    if _PATH_TRAVERSAL.search(name):
        raise _build_unsafe_entry_error(name, "points outside the extraction directory")
    if name.count("/") > DEPTH_MAX:
        raise _build_unsafe_entry_error(name, f"is nested more than {DEPTH_MAX} directories deep")
    if stat.S_IFMT(entry.external_attr >> 16) not in (0, stat.S_IFREG, stat.S_IFDIR):
        raise _build_unsafe_entry_error(name, "is a link or a special file")
    while extra[3:]:
        kind, size = struct.unpack_from("<HH", extra)
        alternate_name = (
            bytes(extra[9 : 4 + size]).decode().replace("\\", "/") if kind == _UNICODE_PATH else name
        )
        if _NOT_ASCII.sub("?", alternate_name) != _NOT_ASCII.sub("?", name):
            raise _build_unsafe_entry_error(
                name, f"has the conflicting alternate name {alternate_name!r:.200}"
            )
        extra = extra[4 + size :]
    # macOS Finder writes UTF-8 names without setting the UTF-8 flag.
    with suppress(UnicodeError):
        name = name.encode("cp437").decode()
    return PurePosixPath(name)


def _normalize_file_name(name: str) -> str:
    """Normalize a path so that names that Windows or macOS treats as the same file compare equal."""
    folded = unicodedata.normalize("NFKD", _IGNORED_BY_HFS.sub("", name)).upper().casefold()
    return "/".join(part.rstrip(". ") for part in folded.split("/"))


def _find_report_folder(names: Collection[PurePosixPath]) -> PurePosixPath:
    folders = sorted(name.parent for name in names if name.name == "statement.json")
    if not folders:
        raise ConfigError(
            "The zip file does not contain statement.json. Specify a zip file that contains a directory created by"
            " `comity audit` or `comity usage`."
        )
    if folders[1:]:
        raise ConfigError(
            f"The zip file contains multiple reports, including {folders[0]}/ and {folders[1]}/. {_EXTRACT_HINT}"
        )
    return folders[0]


def _resolve_extraction_path(name: PurePosixPath, root: PurePosixPath) -> str:
    """Return the path to extract a zip entry to, relative to the temporary folder.

    Raises:
        DecodeError: if Windows would reject or alter the name, or if the entry is a second `report.html`.
    """
    target = str(name.relative_to(root) if name.is_relative_to(root) else OUTSIDE_FOLDER / name)
    if _WINDOWS_DEVICE_NAME.search(target):
        raise _build_unsafe_entry_error(name, "uses a reserved Windows device name")
    if _UNPORTABLE.search(target):
        raise _build_unsafe_entry_error(name, "has a name that Windows would reject or alter")
    if _normalize_file_name(target).endswith("/report.html"):
        raise _build_unsafe_entry_error(
            name, "is a report page that is not at the top level of the report directory"
        )
    return os.fsdecode(target.encode())


def _build_unsafe_entry_error(name: object, problem: str) -> DecodeError:
    return DecodeError(f"The entry {str(name)!r:.200} {problem}. {_RESEND_HINT}")
