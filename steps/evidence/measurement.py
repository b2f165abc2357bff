"""Hashes a process's project code, installed packages, and lock file, and reads its container image digest.

The image digest comes from the `COMITY_IMAGE` environment variable. Together, these values are the evidence for trust
tier 1 (software measured). They reveal mix-ups and remote tampering, but don't protect against the machine's operator.
docs/spec/evidence.md specifies the hashed lists and their encoding.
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
"""The limit on Python files in a code location. More suggest a home directory or an environment, not a project."""
BYTES_MAX: Final = 256 * 1_048_576
"""The limit on the total size of a code location's files. Hashing this much takes about a second."""
DISTRIBUTIONS_MAX: Final = 4_000
"""The limit on distributions on the import path. Even a large company's all-inclusive image has only a few hundred."""
RECORD_BYTES_MAX: Final = 64 * 1_048_576
"""The size limit for one `RECORD` file. The largest packages list tens of thousands of files."""

LOCK_FILES: Final = (
    "uv.lock", "poetry.lock", "pdm.lock", "pylock.toml", "Pipfile.lock", "pixi.lock", "conda-lock.yml",
    "requirements.lock", "requirements.txt",
)  # fmt: skip
IMAGE_VARIABLE: Final = "COMITY_IMAGE"
"""Environment variable: the container image that the step runs in, in the form `NAME@sha256:HEX`."""
MEASUREMENT_VARIABLE: Final = "COMITY_MEASURED"
"""The internal environment variable that passes a measurement to child processes. Users don't set it."""
MEASUREMENT_AGE_NS_MAX: Final = 300 * 10**9
"""The maximum age of a parent's measurement that a step reuses. A process that launches runs may live for days."""
FILE_CLOCK_LAG_NS: Final = 20_000_000
"""The allowance for file timestamps, which come from a clock that can lag by several milliseconds."""

NOTEBOOK_CELLS: Final = "In"
"""IPython's variable for a notebook's cells, also used as their name in file lists. No Python file has this name."""
_INSTALLED_CODE_SUFFIXES: Final = (".py", ".so", ".pth", ".pyd")
_DYNAMIC_LOAD_TOKENS: Final = frozenset(
    b"__import__ exec import_module pkgutil runpy spec_from_file_location sh bash".split()
)
"""Code that contains one of these tokens may run files that it doesn't mention by name."""
_SUBPROCESS_TOKENS: Final = frozenset(
    b"PipesSubprocessClient ProcessPoolExecutor dask joblib multiprocessing ray subprocess".split()
)
"""Code that contains one of these tokens may start processes, which reread files that this process has loaded."""
_CHUNK_BYTES: Final = 65_536
_METADATA_FILES: Final = ("METADATA", "entry_points.txt")
_TOKEN_SEPARATORS: Final = bytes(byte for byte in range(128) if not chr(byte).isalnum() and byte != ord("_"))
"""The ASCII characters that can't be part of an identifier."""
_TO_SPACES: Final = bytes.maketrans(_TOKEN_SEPARATORS, b" " * len(_TOKEN_SEPARATORS))


@dataclass(frozen=True, slots=True)
class CodeMeasurement:
    """The hash of a project's code: the hex digest of the Python files that may run, and the number of those files.

    For a notebook, `cells` is the digest of the notebook's cells, which together count as one additional file. For
    other code, `cells` is empty.
    """

    root: Path
    digest: str
    files: int
    cells: str = ""
    all_files_summary: tuple[str, int] | None = field(default=None, compare=False)
    """The digest and count of all Python files under the root, as reported in evidence.

    It is `None` if `digest` and `files` already cover all of them.
    """
    _loaded_files: frozenset[str] = field(default=frozenset(), compare=False)
    """The files that this process had already loaded, and therefore won't read again."""
    _tokens: frozenset[bytes] = field(default=frozenset(), compare=False)
    """The tokens in the loaded files and in the notebook cells."""
    _unloaded_digests: Mapping[str, bytes] = field(default_factory=dict[str, bytes], compare=False)
    """The digests of the files that weren't loaded yet but may be read later."""
    source_checks: Sequence[Callable[[], str]] = field(default=(), compare=False)
    """One function for the source code of each of a step's outputs, which returns a changed file or an empty string."""
    external_digests: Mapping[str, bytes] = field(default_factory=dict[str, bytes], compare=False)
    """The digests of project files outside the root, such as files on `PYTHONPATH`, keyed by real path."""
    _unloaded_external_files: frozenset[str] = field(default=frozenset(), compare=False)
    """The external files that weren't loaded yet but may be read later."""

    def get_runnable_paths(self) -> set[str]:
        """Return the absolute paths of the files in the measured directory that the process has loaded or may load."""
        root = os.path.realpath(self.root).rstrip(os.sep)
        return {f"{root}/{name}" for name in self._loaded_files.union(self._unloaded_digests)}

    def with_external_files(self, paths: set[str]) -> CodeMeasurement:
        """Return a copy of this code measurement that also covers project files outside the measured directory.

        The digest uses package-relative file names, because absolute paths differ between hosts.
        """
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
        """Return the path of a code file that was modified, added, or removed since the code was measured.

        Return an empty string if there is none. By default, check the files that may still run. With `after_run`, check
        only the files that may have run since the measurement.

        Raises:
            `ConfigError`: if a file can't be read, or there are too many files or bytes.
        """
        tokens = set(self._tokens)
        loaded = _find_loaded_files(self.root, None)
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
        """Return a source file of the step's outputs that was modified, added, or removed, or an empty string."""
        return max((changed_file() for changed_file in self.source_checks), default="")


@dataclass(frozen=True, slots=True)
class DistributionsMeasurement:
    """The hex digest and the number of the installed Python distributions."""

    digest: str
    count: int
    parent_measured_at_ns: int | None = field(default=None, compare=False)
    """The time at which a parent process took the measurement, or `None` if this process took it."""


_inherited_measurement: list[DistributionsMeasurement] = []
"""The measurement from the run's process, if this process has inherited it."""
_last_modules: tuple[list[object], frozenset[str]] = [], frozenset()
"""The modules that `get_loaded_module_files` saw on its last call, and their files."""


def find_code_root(definitions: Path) -> Path:
    """Return the directory to measure for the file that contains a pipeline's definitions.

    This is the topmost package that contains the file, or the file's directory if the file isn't in a package.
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
    """Return a file's path with symlinks resolved in its directories, but not in the file name itself."""
    if file.startswith(os.sep):
        return _resolve_absolute_file(file)
    folder, _, name = file.rpartition(os.sep)
    return f"{os.path.realpath(folder).rstrip(os.sep)}{os.sep}{name}"


@functools.cache
def _resolve_absolute_file(file: str) -> str:
    folder, _, name = file.rpartition(os.sep)
    return f"{_resolve_folder(folder or os.sep).rstrip(os.sep)}{os.sep}{name}"


def measure_code(root: Path, cells: Sequence[str] | None = None, main: Path | None = None) -> CodeMeasurement:
    """Hash the Python files under `root` that may run, and the SQL and YAML files of any dbt projects there.

    The files that may run are those that this process has loaded, plus those whose names the loaded files mention, and
    so on recursively. An unused file therefore doesn't affect the digest. If the process has loaded nothing from
    `root`, every file is hashed.

    Args:
        cells: the cells that a notebook has run.
        main: the file that defines the pipeline. It doesn't have to be an imported module.

    Raises:
        `ConfigError`: if `root` isn't a directory, a file can't be read, or the limit on files or bytes is exceeded.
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
    """Return the hex digest of the cells that a notebook has run. A cell that was rerun unchanged counts once."""
    return _hash_rows(CODE_DOMAIN, "cells", [[cell] for cell in dict.fromkeys(cells)])


def hash_code_files(
    paths: Iterable[Path], root: Path, description: str, advice: str, tokens: set[bytes] | None = None
) -> list[list[str | bytes]]:
    """Hash code files, and return each file's path relative to `root` and its digest, sorted by path.

    If `tokens` is given, add the identifier-like tokens in the files to that set.

    Raises:
        `ConfigError`: if a file can't be read, or the limit on files or bytes is exceeded. The message about the limit
            includes `advice`.
    """
    entries: dict[str, bytes] = {}
    size = 0
    prefix = f"{root}{os.sep}"
    try:
        for path in paths:
            # `relpath` takes longer than hashing a small file, so avoid it for paths that are plainly inside `root`.
            name = str(path).removeprefix(prefix)
            if name == str(path) or os.pardir in name:
                name = os.path.relpath(path, root)
            if name in entries:
                continue
            # Check the size before reading the file, because a code directory may contain large data files.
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
    """Hash the Python packages that are installed on an import path.

    The hash covers each package's `RECORD` file, in which pip lists the installed files and their hashes. It also
    covers any code that was edited after installation.

    Args:
        suspects: files to check for edits even if their size and timestamp look unchanged.

    Raises:
        `ConfigError`: if a `RECORD` can't be read, or there are more than `DISTRIBUTIONS_MAX` packages.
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
    """A directory of installed packages, which is checked for files that were edited after installation.

    It collects the rows of pip's `RECORD` files, and the names of the files that may have been edited.
    """

    directory: str
    suspects: Container[str]
    possibly_edited: set[str] = field(default_factory=set[str])
    record_rows: list[str] = field(default_factory=list[str])

    def flag_if_modified(self, name: str, size: str, recorded_ns: int) -> None:
        path = f"{self.directory}/{name}"
        try:
            status = os.stat(path)  # noqa: PTH116  # runs for about ten thousand files
        except (OSError, ValueError):
            # Slim container images omit some recorded files.
            return
        if status.st_mtime_ns > recorded_ns or size != str(status.st_size) or path in self.suspects:
            self.possibly_edited.add(name)

    def iter_edited_files(self) -> Iterator[tuple[str, str, bytes]]:
        """Yield the name and digest of each installed file whose content differs from its hash in pip's `RECORD`.

        Only the files that were flagged as possibly edited are hashed. Each is compared with the `RECORD` files of all
        packages in the directory, because two packages may install the same file.
        """
        recorded = set(self.record_rows) if self.possibly_edited else set[str]()
        for name in filter(str.isprintable, self.possibly_edited):
            with contextlib.suppress(OSError):
                digest = hash_file(f"{self.directory}/{name}")
                if f"{name},sha256={urlsafe_b64encode(digest).decode()[:-1]}\n" not in recorded:
                    yield "", name, digest


def hash_file(path: str) -> bytes:
    # Avoid `hashlib.file_digest`, which zeroes a large buffer for each file although most files are small.
    digest = hashlib.sha256()
    with open(path, "rb", buffering=0) as file:  # noqa: PTH123  # runs for hundreds of files
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
    return digest.digest()


@functools.cache
def get_process_distributions() -> DistributionsMeasurement:
    """Return the measurement of this process's installed distributions.

    It is computed once per process, because imported modules don't change when their files do.
    """
    return _inherited_measurement[0] if _inherited_measurement else measure_distributions(sys.path)


def export_distributions_to_env() -> None:
    """Measure the installed distributions, and store the result in an environment variable for child processes.

    Child processes read it with `inherit_distributions_from_env`. Do nothing if this process has already measured them.
    """
    if not get_process_distributions.cache_info().currsize:
        at_ns = time.time_ns() - FILE_CLOCK_LAG_NS
        records = _hash_record_timestamps()
        measurement = get_process_distributions()
        os.environ[MEASUREMENT_VARIABLE] = f"{records} {at_ns} {measurement.digest} {measurement.count}"


def inherit_distributions_from_env() -> None:
    """In a step's process, reuse the hash of the installed packages that the parent process computed.

    The hash is reused only if it is recent, and if no package's `RECORD` file and no loaded module has been touched
    since it was computed.
    """
    with contextlib.suppress(ValueError):
        records, at_ns, digest, count = os.environ.get(MEASUREMENT_VARIABLE, "").split()
        since_ns = int(at_ns)
        if not 0 < time.time_ns() - since_ns < MEASUREMENT_AGE_NS_MAX or records != _hash_record_timestamps():
            return
        if not any(is_changed_since(path, since_ns) for path in get_loaded_module_files()):
            _inherited_measurement.append(DistributionsMeasurement(digest, int(count), since_ns))


def _hash_record_timestamps() -> str:
    """Hash the paths and change times of all `RECORD` files, to detect any package installation or removal."""
    times: dict[str, int] = {}
    for directory in {os.path.realpath(entry or ".") for entry in sys.path}:
        for name in glob.glob("*.dist-info", root_dir=directory):  # noqa: PTH207  # `Path` is three times slower
            times[f"{directory}/{name}"] = 0
            with contextlib.suppress(OSError):
                times[f"{directory}/{name}"] = os.stat(f"{directory}/{name}/RECORD").st_ctime_ns  # noqa: PTH116
    return sha256(ascii(sorted(times.items())).encode()).hex()


def is_changed_since(path: str, since_ns: int) -> bool:
    """Check whether a file's content or metadata has changed since `since_ns`.

    The check uses the inode change time (`ctime`), which can't be backdated.
    """
    try:
        return os.stat(path).st_ctime_ns >= since_ns  # noqa: PTH116  # runs for thousands of files
    except OSError:
        # A file that was already missing hasn't changed. Only its nearest directory has a timestamp to check.
        folder = next(parent for parent in Path(path).parents if parent.is_dir())
        return folder.stat().st_ctime_ns >= since_ns


def measure_context(code: CodeMeasurement) -> StepMeasurement:
    """Return the evidence about this process: its Python, platform, packages, code, lock file, and image.

    Installed packages are measured only once, because imported modules don't change.

    Raises:
        `ConfigError`: if `measure_distributions` fails, or `COMITY_IMAGE` has no digest.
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
    """Return the digest of the nearest lock file between `root` and the top of the project, or an empty string."""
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
    """Return the container image digest from `COMITY_IMAGE` or `DAGSTER_CURRENT_IMAGE`, or an empty string.

    Raises:
        `ConfigError`: if `COMITY_IMAGE` is set but doesn't end with a digest.
    """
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
    """Return the file paths of the modules that this process has loaded, except `__main__`."""
    global _last_modules  # noqa: PLW0603  # each step calls this four times, on thousands of modules
    cached_modules, files = _last_modules
    current_modules = list[object](sys.modules.values())
    if len(current_modules) != len(cached_modules) or not all(
        map(operator.is_, current_modules, cached_modules)
    ):
        modules: dict[str, object] = dict(sys.modules)
        # Bypass normal attribute access, which would trigger a lazily loaded module.
        names = [
            object.__getattribute__(module, "__dict__").get("__file__")
            for name, module in modules.items()
            if issubclass(type(module), ModuleType) and name != "__main__"
        ]
        files = frozenset(name for name in names if isinstance(name, str))
        _last_modules = list(modules.values()), files
    return files


def _find_loaded_files(root: Path, main: Path | None) -> frozenset[str]:
    """Return the relative paths of the files under `root` that this process has loaded, including `main`."""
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
    """Resolve the symlinks in an absolute directory path.

    The result is cached, because a loaded module stays the same even if a symlink changes.
    """
    parent, _, name = folder.rpartition(os.sep)
    if not parent or name in ("", ".", "..") or os.path.islink(folder):  # noqa: PTH114  # hundreds of calls
        return os.path.realpath(folder)
    return f"{_resolve_folder(parent).rstrip(os.sep)}{os.sep}{name}"


def _hash_mentioned_files(
    root: Path, files: Mapping[str, Path], loaded: frozenset[str], tokens: set[bytes]
) -> dict[str, bytes]:
    """Hash the code files that this process hasn't loaded yet but may read later.

    A file may be read later if it belongs to a dbt project, or if code that is already hashed mentions its name. The
    set `tokens` contains the words of that code. Each newly hashed file adds its own words to the set, so the files
    that it mentions are hashed too.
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
    advice = (
        "Move other files elsewhere or, under Dagster, specify the package with govern(defs, code_root=...)."
    )
    rows: Any = hash_code_files(paths, root, f"the code location {root}", advice, tokens)
    return dict(rows)


def _tokenize_file_name(root: Path, path: Path) -> set[bytes]:
    """Return the tokens that code would use to refer to a Python file, or an empty set for other files.

    A package's `__init__.py` is referred to by the name of its directory.
    """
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
    """Return the name and version of the distribution in a `.dist-info` directory, and its `RECORD` digest."""
    name, _, version = info.name.removesuffix(".dist-info").partition("-")
    record = info / "RECORD"
    digest = _hash_record_file(record, info.name, install_dir) if record.is_file() else b""
    return re.sub(r"[-_.]+", "-", name).lower(), version, digest


def _hash_record_file(record: Path, info_name: str, install_dir: _InstallDirectory) -> bytes:
    """Hash the `RECORD` file of an installed package, so that the hash is the same for every installation of it.

    Rows that depend on the install location or the installer are skipped:

    - Scripts outside `site-packages`, which contain their interpreter's path.
    - Bytecode, for which `RECORD` has no digest.
    - Files in the `.dist-info` directory, except for the package's own metadata and entry points.
    """
    size = record.stat().st_size
    written_ns = record.stat().st_mtime_ns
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
