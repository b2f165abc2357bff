"""Hashes a process's code location, installed packages and lock file, and reads its image from `COMITY_IMAGE`.

The measurement is evidence of trust tier 1 (software measured). It finds mix-ups and remote tampering, and does not
protect against the operator of the machine. docs/spec/evidence.md specifies the hashed lists and their encoding.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import hashlib
import itertools
import operator
import os
import platform
import re
import sys
import sysconfig
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from comity.node.client import StepMeasurement
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.steps.evidence.code_files import (
    PYTHON_SUFFIX,
    cache_until_changed,
    find_code_files,
    hash_text_file,
)

CODE_DOMAIN: Final = "comity code v1"
DISTRIBUTIONS_DOMAIN: Final = "comity distributions v1"

FILES_MAX: Final = 10_000
"""Python files of one code location. More means that the root is a home or an environment, not a project."""
BYTES_MAX: Final = 256 * 1_048_576
"""Bytes of those files together. Hashing so many takes about a second."""
DISTRIBUTIONS_MAX: Final = 4_000
"""Distributions on the import path: an image with every package of a large company has some hundred."""
RECORD_BYTES_MAX: Final = 64 * 1_048_576
"""One RECORD: the largest packages list some ten thousand files."""

LOCK_FILES: Final = (
    "uv.lock", "poetry.lock", "pdm.lock", "pylock.toml", "Pipfile.lock", "pixi.lock", "conda-lock.yml",
    "requirements.lock", "requirements.txt",
)  # fmt: skip
IMAGE_VARIABLE: Final = "COMITY_IMAGE"
"""Environment variable: the container image that the step runs in, in the form `NAME@sha256:HEX`."""
MEASUREMENT_VARIABLE: Final = "COMITY_MEASURED"
"""Passes a measurement on to child processes. Users do not set it."""
MEASUREMENT_AGE_NS_MAX: Final = 300 * 10**9
"""The age up to which a step takes over the measurement of its run. A process that starts runs may live for days."""
FILE_CLOCK_LAG_NS: Final = 20_000_000
"""The times of files come from a clock that lags by up to some milliseconds."""

NOTEBOOK_CELLS: Final = "In"
"""The name of a notebook's cells among the files, and in the names of IPython. No Python file has this name."""
_INSTALLED_CODE_SUFFIXES: Final = (".py", ".so", ".pth", ".pyd")
_DYNAMIC_LOAD_TOKENS: Final = frozenset(
    b"__import__ exec import_module pkgutil runpy spec_from_file_location sh bash".split()
)
"""Code with such a word may run files that it does not mention."""
_SUBPROCESS_TOKENS: Final = frozenset(
    b"PipesSubprocessClient ProcessPoolExecutor dask joblib multiprocessing ray subprocess".split()
)
"""Code with such a word may start processes, which read the files again that this process has loaded."""
_CHUNK_BYTES: Final = 65_536
_METADATA_FILES: Final = ("METADATA", "entry_points.txt")
_TOKEN_SEPARATORS: Final = bytes(byte for byte in range(128) if not chr(byte).isalnum() and byte != ord("_"))
"""Characters that are no part of a word of code."""
_TO_SPACES: Final = bytes.maketrans(_TOKEN_SEPARATORS, b" " * len(_TOKEN_SEPARATORS))


@dataclass(frozen=True, slots=True)
class CodeMeasurement:
    """The digest (hex) of the Python files that a code location may run, and how many there are.

    `cells` is the digest of a notebook's cells, which count as one more file. It is empty outside of notebooks.
    """

    root: Path
    digest: str
    files: int
    cells: str = ""
    all_files_summary: tuple[str, int] | None = field(default=None, compare=False)
    """The same of all Python files there, as evidence names them. None: these are all."""
    _loaded_files: frozenset[str] = field(default=frozenset(), compare=False)
    """The files that this process had loaded, and does not read again."""
    _tokens: frozenset[bytes] = field(default=frozenset(), compare=False)
    """The words of these files, and of the cells."""
    _unloaded_digests: Mapping[str, bytes] = field(default_factory=dict[str, bytes], compare=False)
    """The digests of the other files, which may be read later."""
    source_checks: Sequence[Callable[[], str]] = field(default=(), compare=False)
    """For each source of a step's outputs, a function that gives a file which has changed."""
    external_digests: Mapping[str, bytes] = field(default_factory=dict[str, bytes], compare=False)
    """The digests of the project's further files, such as those of `PYTHONPATH`, by their real paths."""
    _unloaded_external_files: frozenset[str] = field(default=frozenset(), compare=False)
    """Those of them that may be read later."""

    def get_runnable_paths(self) -> set[str]:
        """The files below the root that may run."""
        root = os.path.realpath(self.root).rstrip(os.sep)
        return {f"{root}/{name}" for name in self._loaded_files.union(self._unloaded_digests)}

    def with_external_files(self, paths: set[str]) -> CodeMeasurement:
        """Add further files. The digest names no file's place, which differs between hosts."""
        rows = _hash_files(Path(os.sep), map(Path, paths | self.get_runnable_paths()), set())
        digests = {os.sep + name: digest for name, digest in rows.items()}
        named_digests = {(_get_package_relative_path(Path(path)), digest) for path, digest in digests.items()}
        entries = sorted(named_digests | {(NOTEBOOK_CELLS, bytes.fromhex(self.cells))})
        return replace(
            self,
            digest=_hash_rows(CODE_DOMAIN, "modules", [[name, digest] for name, digest in entries]),
            files=self.files + len(paths),
            external_digests={path: digests[path] for path in paths},
            _unloaded_external_files=frozenset(paths - _filter_loaded_files(paths)),
        )

    def find_changed_file(self, *, after_run: bool = False) -> str:
        """A file that may run from now on, and that was changed, added or removed since the measurement; else empty.

        With `ran`, only files count that may have run since the measurement. Raises as `measure_code`.
        """
        tokens, loaded = set(self._tokens), _find_loaded_files(self.root, None)
        current_digests = _hash_mentioned_files(
            self.root,
            find_code_files(self.root, loaded.union(self._unloaded_digests)),
            self._loaded_files,
            tokens,
        )
        changed_files = {name for name, _ in current_digests.items() ^ self._unloaded_digests.items()}
        if after_run and not tokens & (_DYNAMIC_LOAD_TOKENS | _SUBPROCESS_TOKENS):
            changed_files = {
                name for name in changed_files if name in loaded or not name.endswith(PYTHON_SUFFIX)
            }
        for path in (
            _filter_loaded_files(self._unloaded_external_files)
            if after_run
            else self._unloaded_external_files
        ):
            if self.external_digests[path] not in _hash_files(self.root, [Path(path)], set()).values():
                changed_files.add(path)
        return min(changed_files, default="") or self.find_changed_source_file()

    def find_changed_source_file(self) -> str:
        """A file of the outputs' sources that was changed, added or removed; else empty."""
        return max((changed_file() for changed_file in self.source_checks), default="")


@dataclass(frozen=True, slots=True)
class DistributionsMeasurement:
    """The digest (hex) of the installed distributions, and how many there are."""

    digest: str
    count: int
    parent_measured_at_ns: int | None = field(default=None, compare=False)
    """When another process measured them; None if this process did."""


_inherited_measurement: list[DistributionsMeasurement] = []
"""The measurement of the run's process, if this process has taken it over."""
_last_modules: tuple[list[object], frozenset[str]] = [], frozenset()
"""The modules that `get_loaded_module_files` saw last, and their files."""


def find_code_root(definitions: Path) -> Path:
    """The directory that is measured for a file of definitions.

    It is the topmost package that the file lies in; for a file outside of any package, its directory.
    """
    root = definitions.resolve().parent
    while (root / "__init__.py").is_file() and (root.parent / "__init__.py").is_file():
        root = root.parent
    return root


def _get_package_relative_path(file: Path) -> str:
    packages = itertools.takewhile(lambda folder: (folder / "__init__.py").is_file(), file.parents)
    return "/".join(file.parts[-1 - len(list(packages)) :])


def _filter_loaded_files(paths: Collection[str]) -> frozenset[str]:
    return _resolve_module_paths(get_loaded_module_files()).intersection(paths)


@functools.lru_cache(maxsize=1)
def _resolve_module_paths(files: frozenset[str]) -> frozenset[str]:
    return frozenset(map(resolve_parent_symlinks, files))


def resolve_parent_symlinks(file: str) -> str:
    """The path of a file, without links among its folders."""
    if file.startswith(os.sep):
        return _resolve_absolute_file(file)
    folder, _, name = file.rpartition(os.sep)
    return f"{os.path.realpath(folder).rstrip(os.sep)}{os.sep}{name}"


@functools.cache
def _resolve_absolute_file(file: str) -> str:
    folder, _, name = file.rpartition(os.sep)
    return f"{_resolve_folder(folder or os.sep).rstrip(os.sep)}{os.sep}{name}"


def measure_code(root: Path, cells: Sequence[str] | None = None, main: Path | None = None) -> CodeMeasurement:
    """Hash the Python files below a directory that may run, and the SQL and YAML files of dbt projects there.

    A Python file may run if this process has loaded it, or if other code that may run mentions its name. So a file that
    nothing uses changes nothing. If the process has loaded nothing from the directory, every file counts.

    Args:
        cells: the cells that a notebook has run.
        main: the file that makes the definitions. It need not be a module.

    Raises:
        ConfigError: the root is no directory, a file cannot be read, or there are more files or bytes than
            one code location has.
    """
    if not root.is_dir():
        raise ConfigError(f"code_root {root} is not a directory.")
    loaded = _find_loaded_files(root, main)
    files = find_code_files(root, loaded)
    loaded = loaded.intersection(files)
    tokens = (
        set(_DYNAMIC_LOAD_TOKENS) if not loaded and not cells else _tokenize("\n".join(cells or ()).encode())
    )
    digests = _hash_files(root, [files[name] for name in loaded], tokens)
    if tokens & _SUBPROCESS_TOKENS:
        tokens.update(*(_tokenize_file_name(root, files[name]) for name in loaded))
        loaded = frozenset[str]()
    loaded_tokens = frozenset(tokens)
    unloaded_digests = _hash_mentioned_files(root, files, loaded, tokens)
    cells_digest = measure_cells(cells) if cells is not None else ""
    cells_entry = {NOTEBOOK_CELLS: bytes.fromhex(cells_digest)} if cells_digest else {}
    runnable_summary = _compute_digest_and_count({**digests, **unloaded_digests, **cells_entry})
    all_files_summary = _compute_digest_and_count({**_hash_files(root, files.values(), None), **cells_entry})
    return CodeMeasurement(
        root, *runnable_summary, cells_digest, all_files_summary, loaded, loaded_tokens, unloaded_digests
    )


def _compute_digest_and_count(files: Mapping[str, bytes]) -> tuple[str, int]:
    return _hash_rows(CODE_DOMAIN, "files", [[name, digest] for name, digest in files.items()]), len(files)


def measure_cells(cells: Iterable[str]) -> str:
    """The digest (hex) of the cells that a notebook has run. A cell that ran again unchanged counts once."""
    return _hash_rows(CODE_DOMAIN, "cells", [[cell] for cell in dict.fromkeys(cells)])


def hash_code_files(
    paths: Iterable[Path], root: Path, description: str, advice: str, tokens: set[bytes] | None = None
) -> list[list[str | bytes]]:
    """Hash files of code. Returns the path from `root` and the digest of each, sorted by path. Adds to `words`.

    Raises:
        ConfigError: a file cannot be read, or there are more files or bytes than code has. Then `advice` helps.
    """
    entries: dict[str, bytes] = {}
    size = 0
    try:
        for path in paths:
            name = os.path.relpath(path, root)
            if name in entries:
                continue
            # The size is known before the file is read, because a folder of code may hold large data files.
            size += path.stat().st_size
            if len(entries) >= FILES_MAX or size > BYTES_MAX:
                limits = f"{FILES_MAX} files or {BYTES_MAX} bytes"
                raise ConfigError(
                    f"Cannot hash {description}, because it exceeds the limit of {limits} (reached at {path})."
                    f" {advice}"
                )
            if not name.isprintable():
                raise ConfigError(
                    f"Cannot hash {description}, because a file name contains non-printable characters: {name!r}"
                )
            if tokens is None:
                entries[name] = hash_file(str(path))
            else:
                entries[name], file_tokens = _hash_and_tokenize_file(str(path))
                tokens |= file_tokens
    except OSError as exc:
        raise ConfigError(f"Cannot hash {description}: {exc}") from exc
    return [[name, entries[name]] for name in sorted(entries)]


def measure_distributions(
    search_path: Sequence[str], suspects: Container[str] = ()
) -> DistributionsMeasurement:
    """Hash the installers' records of every distribution on an import path, and the code that was edited since.

    Args:
        suspects: files to compare with their records, beside those whose size or time says that they were edited.

    Raises:
        ConfigError: a RECORD cannot be read, or there are more distributions than a process has.
    """
    recorded: set[tuple[str, str, bytes]] = set()
    edited: set[tuple[str, str, bytes]] = set()
    try:
        for directory in dict.fromkeys(os.path.realpath(entry or ".") for entry in search_path):
            if not Path(directory).is_dir():
                continue
            install_dir = _InstallDirectory(directory, suspects)
            for entry in os.scandir(directory):
                if entry.name.endswith(".dist-info") and entry.is_dir():
                    recorded.add(_measure_distribution(Path(entry.path), install_dir))
                    if len(recorded) > DISTRIBUTIONS_MAX:
                        raise ConfigError(
                            f"The import path exceeds the limit of {DISTRIBUTIONS_MAX} installed packages."
                        )
            edited.update(install_dir.iter_edited_files())
    except OSError as exc:
        raise ConfigError(f"Cannot hash the installed packages: {exc}") from exc
    entries: list[list[str | bytes]] = [list(row) for row in sorted(recorded | edited)]
    return DistributionsMeasurement(_hash_rows(DISTRIBUTIONS_DOMAIN, "distributions", entries), len(recorded))


@dataclass(slots=True)
class _InstallDirectory:
    """The installed files of one directory that may have been edited, and the rows of its RECORDs."""

    directory: str
    suspects: Container[str]
    possibly_edited: set[str] = field(default_factory=set[str])
    record_rows: list[str] = field(default_factory=list[str])

    def flag_if_modified(self, name: str, size: str, recorded_ns: int) -> None:
        path = f"{self.directory}/{name}"
        try:
            status = os.stat(path)  # noqa: PTH116  # ten thousand files
        except (OSError, ValueError):
            # Slim images leave files out.
            return
        if status.st_mtime_ns > recorded_ns or size != str(status.st_size) or path in self.suspects:
            self.possibly_edited.add(name)

    def iter_edited_files(self) -> Iterator[tuple[str, str, bytes]]:
        """The files that no installer has recorded so. Two distributions may both own a file."""
        recorded = set(self.record_rows) if self.possibly_edited else set[str]()
        for name in filter(str.isprintable, self.possibly_edited):
            with contextlib.suppress(OSError):
                digest = hash_file(f"{self.directory}/{name}")
                if f"{name},sha256={urlsafe_b64encode(digest).decode()[:-1]}\n" not in recorded:
                    yield "", name, digest


def hash_file(path: str) -> bytes:
    # `hashlib.file_digest` clears a large buffer for each file, and most files are small.
    digest = hashlib.sha256()
    with open(path, "rb", buffering=0) as file:  # noqa: PTH123  # hundreds
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
    return digest.digest()


@functools.cache
def get_process_distributions() -> DistributionsMeasurement:
    """The distributions, measured once per process: imported modules do not change with the disk."""
    return _inherited_measurement[0] if _inherited_measurement else measure_distributions(sys.path)


def export_distributions_to_env() -> None:
    """Measure as `measure_distributions`, and leave the result in the environment for `inherit_distributions_from_env`."""
    if not get_process_distributions.cache_info().currsize:
        at_ns, records = time.time_ns() - FILE_CLOCK_LAG_NS, _hash_record_timestamps()
        measurement = get_process_distributions()
        os.environ[MEASUREMENT_VARIABLE] = f"{records} {at_ns} {measurement.digest} {measurement.count}"


def inherit_distributions_from_env() -> None:
    """In a step's process: reuse the run's measurement if it is recent, and no RECORD or loaded file was touched."""
    with contextlib.suppress(ValueError):
        records, at_ns, digest, count = os.environ.get(MEASUREMENT_VARIABLE, "").split()
        since_ns = int(at_ns)
        if not 0 < time.time_ns() - since_ns < MEASUREMENT_AGE_NS_MAX or records != _hash_record_timestamps():
            return
        if not any(is_changed_since(path, since_ns) for path in get_loaded_module_files()):
            _inherited_measurement.append(DistributionsMeasurement(digest, int(count), since_ns))


def _hash_record_timestamps() -> str:
    """A digest of the places and times of the RECORD files. Each installation and each removal changes it."""
    times: dict[str, int] = {}
    for directory in {os.path.realpath(entry or ".") for entry in sys.path}:
        for name in glob.glob("*.dist-info", root_dir=directory):  # noqa: PTH207  # `Path` takes three times as long
            times[f"{directory}/{name}"] = 0
            with contextlib.suppress(OSError):
                times[f"{directory}/{name}"] = os.stat(f"{directory}/{name}/RECORD").st_ctime_ns  # noqa: PTH116
    return sha256(ascii(sorted(times.items())).encode()).hex()


def is_changed_since(path: str, since_ns: int) -> bool:
    """Whether anything was done to a file since a time. This time cannot be set back."""
    try:
        return os.stat(path).st_ctime_ns >= since_ns  # noqa: PTH116  # thousands of files
    except OSError:
        # A file that was gone before is no change, but only its folder has a time.
        folder = next(parent for parent in Path(path).parents if parent.is_dir())
        return folder.stat().st_ctime_ns >= since_ns


def measure_context(code: CodeMeasurement) -> StepMeasurement:
    """The evidence of this process. What is installed is measured once: imported modules do not change.

    Raises:
        ConfigError: as `measure_distributions`, or the image is named without its digest.
    """
    distributions = get_process_distributions()
    digest, files = code.all_files_summary or (code.digest, code.files)
    return StepMeasurement(
        python=f"{platform.python_implementation()} {platform.python_version()}",
        platform=sysconfig.get_platform(),
        distributions=distributions.digest,
        distributions_count=distributions.count,
        code=digest,
        code_files=files,
        lock=_hash_lock_file(code.root),
        image=_read_image_digest(),
    )


@functools.cache
def _hash_lock_file(root: Path) -> str:
    """The digest of the nearest lock file, up to the top of the project; empty if there is none."""
    folders = [root.resolve(), *root.resolve().parents]
    repository = [i for i, folder in enumerate(folders) if os.path.lexists(folder / ".git")]
    projects = [i for i, folder in enumerate(folders) if os.path.lexists(folder / "pyproject.toml")]
    top = repository[0] if repository else max(projects, default=1)
    for path in (folder / name for folder in folders[: top + 1] for name in LOCK_FILES):
        with contextlib.suppress(OSError):
            if path.is_file():
                return hash_text_file(path)
    return ""


def _read_image_digest() -> str:
    """The digest of the container image that the operator or Dagster names, or "". The operator must name a digest."""
    image = os.environ.get(IMAGE_VARIABLE, "").strip()
    match = re.search(r"(?:^|@)sha256:([0-9a-f]{64})$", image or os.environ.get("DAGSTER_CURRENT_IMAGE", ""))
    if image and match is None:
        raise ConfigError(
            f"{IMAGE_VARIABLE} must end with the image digest, as in NAME@sha256:HEX. A tag is not enough,"
            " because it can be moved to another image."
        )
    return match[1] if match is not None else ""


def _hash_rows(domain: str, name: str, entries: list[list[str | bytes]]) -> str:
    return sha256(encode({"domain": domain, name: sorted(entries, key=lambda row: row[0])})).hex()


def get_loaded_module_files() -> frozenset[str]:
    """The files of the modules that this process has loaded."""
    global _last_modules  # noqa: PLW0603  # a step asks four times, and there are thousands of modules
    (cached_modules, files), current_modules = _last_modules, list[object](sys.modules.values())
    if len(current_modules) != len(cached_modules) or not all(
        map(operator.is_, current_modules, cached_modules)
    ):
        modules: dict[str, object] = dict(sys.modules)
        # Reading an attribute of a module that is loaded lazily would load it.
        names = [
            object.__getattribute__(module, "__dict__").get("__file__")
            for name, module in modules.items()
            if issubclass(type(module), ModuleType) and name != "__main__"
        ]
        files = frozenset(name for name in names if isinstance(name, str))
        _last_modules = list(modules.values()), files
    return files


def _find_loaded_files(root: Path, main: Path | None) -> frozenset[str]:
    """The files below a directory that this process has loaded as modules, by their path from there."""
    base = f"{_resolve_folder(str(root.absolute()))}{os.sep}"
    loaded = _relativize_paths(base, _resolve_module_paths(get_loaded_module_files()))
    return (
        loaded | _relativize_paths.__wrapped__(base, frozenset({resolve_parent_symlinks(str(main))}))
        if main
        else loaded
    )


@functools.lru_cache(maxsize=1)
def _relativize_paths(base: str, paths: frozenset[str]) -> frozenset[str]:
    return frozenset(path.removeprefix(base) for path in paths if path.startswith(base))


@functools.cache
def _resolve_folder(folder: str) -> str:
    """An absolute folder without links, resolved once: a loaded module stays the same if a link changes."""
    parent, _, name = folder.rpartition(os.sep)
    if not parent or name in ("", ".", "..") or os.path.islink(folder):  # noqa: PTH114  # hundreds
        return os.path.realpath(folder)
    return f"{_resolve_folder(parent).rstrip(os.sep)}{os.sep}{name}"


def _hash_mentioned_files(
    root: Path, files: Mapping[str, Path], loaded: frozenset[str], tokens: set[bytes]
) -> dict[str, bytes]:
    """The digests of the files that may be read later: the code mentions their names, or they belong to dbt.

    `words` are those of the code so far. The words of the files are added.
    """
    remaining = {name: path for name, path in files.items() if name not in loaded}
    digests: dict[str, bytes] = {}
    while mentioned := [
        name
        for name, path in remaining.items()
        if tokens & _DYNAMIC_LOAD_TOKENS or _tokenize_file_name(root, path) <= tokens
    ]:
        digests |= _hash_files(root, [remaining.pop(name) for name in mentioned], tokens)
    return digests


def _hash_files(root: Path, paths: Iterable[Path], tokens: set[bytes] | None) -> dict[str, bytes]:
    advice = "Specify the package that contains the definitions with govern(defs, code_root=...)."
    rows: Any = hash_code_files(paths, root, f"the code location {root}", advice, tokens)
    return dict(rows)


def _tokenize_file_name(root: Path, path: Path) -> set[bytes]:
    """The words by which code mentions a file. A package is mentioned by the name of its folder."""
    if path.suffix != PYTHON_SUFFIX:
        return set()
    name_path = path.parent if path.stem == "__init__" else path
    return _tokenize(
        (name_path if name_path != root else root.resolve()).stem.encode("utf-8", "surrogateescape")
    )


@cache_until_changed
def _hash_and_tokenize_file(path: str) -> tuple[bytes, set[bytes]]:
    data = Path(path).read_bytes()
    return sha256(data), _tokenize(data)


def _tokenize(text: bytes) -> set[bytes]:
    return set(text.translate(_TO_SPACES).split())


def _measure_distribution(info: Path, install_dir: _InstallDirectory) -> tuple[str, str, bytes]:
    """The name and version in a `.dist-info` directory, and the digest of its RECORD."""
    name, _, version = info.name.removesuffix(".dist-info").partition("-")
    record = info / "RECORD"
    digest = _hash_record_file(record, info.name, install_dir) if record.is_file() else b""
    return re.sub(r"[-_.]+", "-", name).lower(), version, digest


def _hash_record_file(record: Path, info_name: str, install_dir: _InstallDirectory) -> bytes:
    """SHA-256 over the rows of a RECORD that depend neither on the place nor on the installer.

    Rows outside of the site directory are scripts, which name their interpreter; byte code has no digest; and
    of its own directory only the metadata and the entry points come from the package.
    """
    size, written_ns = record.stat().st_size, record.stat().st_mtime_ns
    if size > RECORD_BYTES_MAX:
        raise ConfigError(f"{record} is {size} bytes, which exceeds the limit of {RECORD_BYTES_MAX} bytes.")
    metadata = tuple(f"{info_name}/{name}" for name in _METADATA_FILES)
    excluded_prefixes = ("..", "/", f"{info_name}/")
    rows: list[str] = []
    for line in record.read_text(encoding="utf-8", errors="surrogateescape").splitlines():
        path_and_hash, _, length = line.rpartition(",")
        path, _, file_hash = path_and_hash.rpartition(",")
        path = path.strip('"')
        if "__pycache__" in path:
            continue
        if path.startswith(excluded_prefixes) and path not in metadata:
            continue
        rows.append(f"{path},{file_hash}\n")
        if path.endswith(_INSTALLED_CODE_SUFFIXES) and file_hash.startswith("sha256="):
            install_dir.flag_if_modified(path, length, written_ns)
    install_dir.record_rows += rows
    return hashlib.sha256("".join(sorted(rows)).encode("utf-8", errors="surrogateescape")).digest()
