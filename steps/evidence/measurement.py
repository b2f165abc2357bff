"""Measures the running process: the code of its code location, and the distributions that it can import.

The measurement is evidence of trust tier 1 (software measured). It finds mix-ups and remote tampering, and does not
protect against the operator of the machine. docs/spec/evidence.md specifies the hashed lists and their encoding.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import platform
import re
import sys
import sysconfig
from base64 import urlsafe_b64encode
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from comity.node.client import ContextForm
from comity.protocol.encoding import encode
from comity.protocol.errors import ConfigError
from comity.protocol.identifiers import sha256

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

CELLS: Final = "In"
"""The name of a notebook's cells among the files, and in the names of IPython. No Python file has this name."""
_INSTALLED_CODE: Final = (".py", ".so", ".pth", ".pyd")
_SUFFIX: Final = ".py"
_DBT_PROJECT: Final = "dbt_project.yml"
_DBT_SUFFIXES: Final = (_SUFFIX, ".sql", ".yml", ".yaml")
_MARKS: Final = ("pyvenv.cfg",)
"""Files that mark a directory without code: here a virtual environment."""
_DBT_MARKS: Final = (*_MARKS, "manifest.json")
"""The directory in which dbt puts its results has such a file."""
_NOT_CODE: Final = frozenset({"__pycache__", "node_modules"})
_COMPUTED: Final = frozenset(
    b"__import__ exec import_module pkgutil runpy spec_from_file_location sh bash".split()
)
"""Code with such a word may run files that it does not mention."""
_NEW_PROCESSES: Final = frozenset(
    b"PipesSubprocessClient ProcessPoolExecutor dask joblib multiprocessing ray subprocess".split()
)
"""Code with such a word may start processes, which read the files again that this process has loaded."""
_METADATA_FILES: Final = ("METADATA", "entry_points.txt")
_BETWEEN: Final = bytes(byte for byte in range(128) if not chr(byte).isalnum() and byte != ord("_"))
"""Characters that are no part of a word of code."""
_TO_SPACES: Final = bytes.maketrans(_BETWEEN, b" " * len(_BETWEEN))


@dataclass(frozen=True, slots=True)
class CodeMeasurement:
    """The digest (hex) of the Python files that a code location may run, and how many there are.

    `cells` is the digest of a notebook's cells, which count as one more file. It is empty outside of notebooks.
    """

    root: Path
    digest: str
    files: int
    cells: str = ""
    whole: tuple[str, int] | None = field(default=None, compare=False)
    """The same of all Python files there, as evidence names them. None: these are all."""
    _loaded: frozenset[str] = field(default=frozenset(), compare=False)
    """The files that this process had loaded, and does not read again."""
    _words: frozenset[bytes] = field(default=frozenset(), compare=False)
    """The words of these files, and of the cells."""
    _later: Mapping[str, bytes] = field(default_factory=dict[str, bytes], compare=False)
    """The digests of the other files, which may be read later."""

    def changed(self, *, ran: bool = False) -> str:
        """A file that may run from now on, and that was changed, added or removed since the measurement; else empty.

        Args:
            ran: whether to look only for a file that may have run since the measurement.

        Raises:
            ConfigError: as `measure_code`.
        """
        words = set(self._words)
        now = _mentioned(self.root, _code_files(self.root), self._loaded, words)
        changed = {name for name, _ in now.items() ^ self._later.items()}
        if ran and not words & (_COMPUTED | _NEW_PROCESSES):
            loaded = _loaded(self.root, None)
            changed = {name for name in changed if name in loaded or not name.endswith(_SUFFIX)}
        return min(changed, default="")


@dataclass(frozen=True, slots=True)
class DistributionsMeasurement:
    """The digest (hex) of the installed distributions, and how many there are."""

    digest: str
    count: int


def code_root(definitions: Path) -> Path:
    """The directory that is measured for a file of definitions.

    It is the topmost package that the file lies in; for a file outside of any package, its directory.
    """
    root = definitions.resolve().parent
    while (root / "__init__.py").is_file() and (root.parent / "__init__.py").is_file():
        root = root.parent
    return root


def measure_code(root: Path, cells: Sequence[str] | None = None, main: Path | None = None) -> CodeMeasurement:
    """Hash the Python files below a directory that may run, and the SQL and YAML files of dbt projects there.

    A Python file may run if this process has loaded it, or if other code that may run mentions its name. So a file that
    nothing uses changes nothing. If the process has loaded nothing from the directory, every file counts.

    Args:
        cells: the cells that a notebook has run.
        main: the file that makes the definitions. It need not be a module.

    Hidden directories, virtual environments and caches are left out; links to directories are not followed.

    Raises:
        ConfigError: the root is no directory, a file cannot be read, or there are more files or bytes than
            one code location has.
    """
    if not root.is_dir():
        raise ConfigError(f"code_root {root} is not a directory")
    files = _code_files(root)
    loaded = _loaded(root, main).intersection(files)
    words = set(_COMPUTED) if not loaded and not cells else _words_of("\n".join(cells or ()).encode())
    found = _hashed(root, [files[name] for name in loaded], words)
    if words & _NEW_PROCESSES:
        words.update(*(_name_words(root, files[name]) for name in loaded))
        loaded = frozenset[str]()
    known = frozenset(words)
    later = _mentioned(root, files, loaded, words)
    own = measure_cells(cells) if cells is not None else ""
    beside = {CELLS: bytes.fromhex(own)} if own else {}
    used = _listed({**found, **later, **beside})
    whole = _listed({**_hashed(root, files.values(), set()), **beside})
    return CodeMeasurement(root, *used, own, whole, loaded, known, later)


def _listed(files: Mapping[str, bytes]) -> tuple[str, int]:
    return _digest(CODE_DOMAIN, "files", [[name, digest] for name, digest in files.items()]), len(files)


def measure_cells(cells: Iterable[str]) -> str:
    """The digest (hex) of the cells that a notebook has run. A cell that ran again unchanged counts once."""
    return _digest(CODE_DOMAIN, "cells", [[cell] for cell in dict.fromkeys(cells)])


def hashed_files(
    paths: Iterable[Path], root: Path, what: str, advice: str, words: set[bytes] | None = None
) -> list[list[str | bytes]]:
    """Hash files of code. Returns the path from `root` and the digest of each, sorted by path. Adds to `words`.

    Raises:
        ConfigError: a file cannot be read, or there are more files or bytes than code has. Then `advice` helps.
    """
    listed: dict[str, bytes] = {}
    size = 0
    try:
        for path in paths:
            name = os.path.relpath(path, root)
            if name in listed:
                continue
            # The size is known before the file is read, because a folder of code may hold large data files.
            size += path.stat().st_size
            if len(listed) >= FILES_MAX or size > BYTES_MAX:
                limits = f"{FILES_MAX} files or {BYTES_MAX} bytes of them"
                raise ConfigError(f"{what} has more than {limits}, at {path}: {advice}")
            if not name.isprintable():
                raise ConfigError(f"{what} holds a file whose name is not printable: {name!r}")
            data = path.read_bytes()
            listed[name] = sha256(data)
            if words is not None:
                words |= _words_of(data)
    except OSError as exc:
        raise ConfigError(f"{what} cannot be measured: {exc}") from exc
    return [[name, listed[name]] for name in sorted(listed)]


def measure_distributions(
    search_path: Sequence[str], suspects: Container[str] = ()
) -> DistributionsMeasurement:
    """Hash the installers' records of every distribution on an import path, and the code that was edited since.

    Args:
        suspects: files to compare with their records, beside those whose size or time says that they were edited.

    Raises:
        ConfigError: a RECORD cannot be read, or there are more distributions than a process has.
    """
    found: set[tuple[str, str, bytes]] = set()
    edited: set[tuple[str, str, bytes]] = set()
    try:
        for place in dict.fromkeys(os.path.realpath(entry or ".") for entry in search_path):
            if not Path(place).is_dir():
                continue
            installed = _Installed(place, suspects)
            for entry in os.scandir(place):
                if entry.name.endswith(".dist-info") and entry.is_dir():
                    found.add(_distribution(Path(entry.path), installed))
                    if len(found) > DISTRIBUTIONS_MAX:
                        raise ConfigError(f"more than {DISTRIBUTIONS_MAX} distributions on the import path")
            edited.update(installed.edited())
    except OSError as exc:
        raise ConfigError(f"the installed distributions cannot be measured: {exc}") from exc
    listed: list[list[str | bytes]] = [list(row) for row in sorted(found | edited)]
    return DistributionsMeasurement(_digest(DISTRIBUTIONS_DOMAIN, "distributions", listed), len(found))


@dataclass(slots=True)
class _Installed:
    """The installed files of one directory that may have been edited, and the rows of its RECORDs."""

    place: str
    suspects: Container[str]
    doubted: set[str] = field(default_factory=set[str])
    rows: list[str] = field(default_factory=list[str])

    def look_at(self, name: str, size: str, recorded_ns: int) -> None:
        path = f"{self.place}/{name}"
        try:
            found = os.stat(path)  # noqa: PTH116  # ten thousand files
        except (OSError, ValueError):
            # Slim images leave files out.
            return
        if found.st_mtime_ns > recorded_ns or size != str(found.st_size) or path in self.suspects:
            self.doubted.add(name)

    def edited(self) -> Iterator[tuple[str, str, bytes]]:
        """The files that no installer has recorded so. Two distributions may both own a file."""
        recorded = set(self.rows) if self.doubted else set[str]()
        for name in filter(str.isprintable, self.doubted):
            with contextlib.suppress(OSError):
                digest = file_digest(f"{self.place}/{name}")
                if f"{name},sha256={urlsafe_b64encode(digest).decode()[:-1]}\n" not in recorded:
                    yield "", name, digest


def file_digest(path: str) -> bytes:
    with Path(path).open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


@functools.cache
def own_distributions() -> DistributionsMeasurement:
    """The distributions, measured once per process: imported modules do not change with the disk."""
    return measure_distributions(sys.path)


def measure_context(code: CodeMeasurement) -> ContextForm:
    """The evidence of this process. What is installed is measured once: imported modules do not change.

    Raises:
        ConfigError: as `measure_distributions`, or the image is named without its digest.
    """
    distributions = own_distributions()
    digest, files = code.whole or (code.digest, code.files)
    return ContextForm(
        python=f"{platform.python_implementation()} {platform.python_version()}",
        platform=sysconfig.get_platform(),
        distributions=distributions.digest,
        distributions_count=distributions.count,
        code=digest,
        code_files=files,
        lock=_lock_of(code.root),
        image=_image(),
    )


@functools.cache
def _lock_of(root: Path) -> str:
    """The digest of the nearest lock file, up to the top of the project; empty if there is none."""
    folders = [root.resolve(), *root.resolve().parents]
    repository = [i for i, folder in enumerate(folders) if os.path.lexists(folder / ".git")]
    projects = [i for i, folder in enumerate(folders) if os.path.lexists(folder / "pyproject.toml")]
    top = repository[0] if repository else max(projects, default=1)
    for path in (folder / name for folder in folders[: top + 1] for name in LOCK_FILES):
        with contextlib.suppress(OSError):
            if path.is_file():
                # Git may change the ends of lines.
                return sha256(path.read_bytes().replace(b"\r\n", b"\n")).hex()
    return ""


def _image() -> str:
    """The digest of the container image that the operator names; empty if there is none.

    Raises:
        ConfigError: the variable holds no digest.
    """
    named = os.environ.get(IMAGE_VARIABLE, "").strip()
    found = re.search(r"(?:^|@)sha256:([0-9a-f]{64})$", named or os.environ.get("DAGSTER_CURRENT_IMAGE", ""))
    if named and found is None:
        raise ConfigError(
            f"{IMAGE_VARIABLE} has to end with the digest of the image: NAME@sha256:HEX. A tag can move"
        )
    return found[1] if found is not None else ""


def _digest(domain: str, name: str, listed: list[list[str | bytes]]) -> str:
    return sha256(encode({"domain": domain, name: sorted(listed, key=lambda row: row[0])})).hex()


def module_files() -> set[str]:
    """The files of the modules that this process has loaded."""
    modules: dict[str, object] = dict(sys.modules)
    # Reading an attribute of a module that is loaded lazily would load it.
    names = (
        object.__getattribute__(module, "__dict__").get("__file__")
        for name, module in modules.items()
        if issubclass(type(module), ModuleType) and name != "__main__"
    )
    return {name for name in names if isinstance(name, str)}


def _loaded(root: Path, main: Path | None) -> frozenset[str]:
    """The files below a directory that this process has loaded as modules, by their path from there."""
    base, found = f"{_real(str(root.absolute()))}{os.sep}", set[str]()
    for name in (*module_files(), str(main or "")):
        folder, _, file = name.rpartition(os.sep)
        found.add(f"{_real(folder) if folder.startswith(os.sep) else os.path.realpath(folder)}{os.sep}{file}")
    return frozenset(path.removeprefix(base) for path in found if path.startswith(base))


@functools.cache
def _real(folder: str) -> str:
    """An absolute folder without links, resolved once: a loaded module stays the same if a link changes."""
    return os.path.realpath(folder)


def _mentioned(
    root: Path, files: Mapping[str, Path], loaded: frozenset[str], words: set[bytes]
) -> dict[str, bytes]:
    """The digests of the files that may be read later: the code mentions their names, or they belong to dbt.

    `words` are those of the code so far. The words of the files are added.
    """
    left = {name: path for name, path in files.items() if name not in loaded}
    found: dict[str, bytes] = {}
    while now := [
        name for name, path in left.items() if words & _COMPUTED or _name_words(root, path) <= words
    ]:
        found |= _hashed(root, [left.pop(name) for name in now], words)
    return found


def _hashed(root: Path, paths: Iterable[Path], words: set[bytes]) -> dict[str, bytes]:
    advice = "name the package that holds the definitions: govern(defs, code_root=...)"
    rows: Any = hashed_files(paths, root, f"the code location {root}", advice, words)
    return dict(rows)


def _name_words(root: Path, path: Path) -> set[bytes]:
    """The words by which code mentions a file. A package is mentioned by the name of its folder."""
    if path.suffix != _SUFFIX:
        return set()
    named = path.parent if path.stem == "__init__" else path
    return _words_of((named if named != root else root.resolve()).stem.encode("utf-8", "surrogateescape"))


def _words_of(text: bytes) -> set[bytes]:
    return set(text.translate(_TO_SPACES).split())


def _code_files(root: Path) -> dict[str, Path]:
    """The files of code below a directory, by their path from there."""
    projects: list[Path] = []
    found: dict[str, Path] = {}
    for folder, folders, files in os.walk(root):
        if _DBT_PROJECT in files:
            projects.append(Path(folder))
        in_dbt = any(Path(folder).is_relative_to(each) for each in projects)
        suffixes, marks = (_DBT_SUFFIXES, _DBT_MARKS) if in_dbt else (_SUFFIX, _MARKS)
        folders[:] = sorted(
            name
            for name in folders
            if not name.startswith(".")
            and name not in _NOT_CODE
            and not any(Path(folder, name, mark).exists() for mark in marks)
        )
        paths = (Path(folder, name) for name in files if name.endswith(suffixes))
        found |= {os.path.relpath(path, root): path for path in paths if path.is_file()}
    return found


def _distribution(info: Path, installed: _Installed) -> tuple[str, str, bytes]:
    """The name and version in a `.dist-info` directory, and the digest of its RECORD."""
    name, _, version = info.name.removesuffix(".dist-info").partition("-")
    record = info / "RECORD"
    digest = _record_digest(record, info.name, installed) if record.is_file() else b""
    return re.sub(r"[-_.]+", "-", name).lower(), version, digest


def _record_digest(record: Path, info_name: str, installed: _Installed) -> bytes:
    """SHA-256 over the rows of a RECORD that depend neither on the place nor on the installer.

    Rows outside of the site directory are scripts, which name their interpreter; byte code has no digest; and
    of its own directory only the metadata and the entry points come from the package.
    """
    size, written_ns = record.stat().st_size, record.stat().st_mtime_ns
    if size > RECORD_BYTES_MAX:
        raise ConfigError(f"{record} has {size} bytes where at most {RECORD_BYTES_MAX} are allowed")
    own = tuple(f"{info_name}/{name}" for name in _METADATA_FILES)
    rows: list[str] = []
    for line in record.read_text(encoding="utf-8", errors="surrogateescape").splitlines():
        named, _, length = line.rpartition(",")
        path, _, rest = named.rpartition(",")
        path = path.strip('"')
        if path.startswith(("..", "/")) or "__pycache__" in path:
            continue
        if path.startswith(f"{info_name}/") and path not in own:
            continue
        rows.append(f"{path},{rest}\n")
        if path.endswith(_INSTALLED_CODE) and rest.startswith("sha256="):
            installed.look_at(path, length, written_ns)
    installed.rows += rows
    return hashlib.sha256("".join(sorted(rows)).encode("utf-8", errors="surrogateescape")).digest()
