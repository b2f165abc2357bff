"""Chooses and deletes the files that only old snapshots of a Delta or Iceberg table need, and abandoned files.

The libraries' own ways do not serve. pyiceberg deletes no file, and a full `VACUUM` also deletes tables in subfolders
and the files of a writer that has not committed yet.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeAlias

from comity.protocol.errors import ConfigError
from comity.steps.lakes.port import Lake

Progress: TypeAlias = Callable[[str, int, int], object]

UNCOMMITTED_S: Final = 7 * 86_400
"""A younger file that no snapshot names may be a running writer's. Delta's `VACUUM` waits as long."""
_WRITER_PATH: Final = re.compile(
    r"((data|metadata|_change_data|\w\w|[01]+|[^/]*=[^/]*)/)*[^/]+\.(parquet|avro)"
)
"""The places in which writers put their files. Other folders are somebody's own."""
_LOG: Final = re.compile(r"(|.*/)(_delta_log/.*|metadata/[^/]*\.metadata\.json(?:\.gz)?)")


class History(ABC):
    """A table with all files of its folder, by their names in it. The methods raise the errors of its library.

    Attributes:
        modified: the time of each file, without those of tables in subfolders.
        apart: the links and the tables in the folder. Comity neither deletes nor searches there.
        named: the files that a snapshot of the table names, or has named.
        shared: the files that a branch or another table needs, each with that branch or table.
        snapshots: the number of old snapshots.
    """

    snapshots: int
    shared: dict[str, str]
    tags: Sequence[str] = ()

    def __init__(self, lake: Lake, files: Any) -> None:
        self.lake, self._files, self._folder = lake, files, _local_path(lake.location)
        self.named, self.shared, self.apart = set[str](), dict[str, str](), set[str]()
        self._abandoned_before = time.time() - UNCOMMITTED_S
        listed = dict(self._file_times())
        logs = [log for log in map(_LOG.fullmatch, listed) if log is not None]
        if len({log[2].partition("/")[0] for log in logs if not log[1]}) > 1:
            raise ConfigError(
                f"Delta and Iceberg share the folder of {lake.name}: prune it with its own engine"
            )
        nested = tuple({log[1] for log in logs if log[1]})
        self.apart.update(nested)
        self.modified = {name: at for name, at in listed.items() if not name.startswith(nested)}

    @abstractmethod
    def needed(self) -> set[str]:
        """The files that the table needs without its old snapshots."""

    @abstractmethod
    def statistics(self) -> Iterator[tuple[str, str, Collection[str]]]:
        """Yield each entry of the log: its file, its data file, and the columns of which it holds values."""

    @abstractmethod
    def _expire(self) -> None:
        """Commit to the table, so that it needs none of its old files."""

    def old_files(self) -> list[str]:
        """The files to delete. Each comes before the files that name it, so a second attempt finds the rest."""
        abandoned = {name for name, at in self.modified.items() if at < self._abandoned_before}
        own = self.named | set(filter(_WRITER_PATH.fullmatch, abandoned))
        old = own.intersection(self.modified).difference(self.needed(), self.shared)
        return sorted(
            old, key=lambda name: (bool(_LOG.fullmatch(name)), name.endswith(".avro"), "/snap-" in name, name)
        )

    def remove(self, progress: Progress) -> list[str]:
        """Expire the old snapshots, and delete their files. Returns these."""
        self._expire()
        old = self.old_files()
        for done, name in enumerate(old):
            progress("deleting files", done, len(old))
            with contextlib.suppress(FileNotFoundError):
                self._files.delete_file(name)
            if self._folder is not None:
                _tidy(self._folder, Path(name))
        return old

    def name_of(self, path: str) -> str:
        """The name of a file in the folder, however a log spells it. Other files keep an absolute name."""
        if "://" not in path and not path.startswith(("/", "file:")):
            path = f"{self.lake.location}/{path}"
        if (local := _local_path(path)) is not None:
            return str(local).removeprefix(f"{self._folder}/")
        # One bucket has several schemes, such as s3 and s3a.
        return path.partition(":")[2].removeprefix(f"{self.lake.location.partition(':')[2]}/")

    def _file_times(self) -> Iterator[tuple[str, float]]:
        if self._folder is None:
            listed = self._files.get_file_info(import_module("pyarrow.fs").FileSelector("", recursive=True))
            yield from ((info.path, info.mtime.timestamp()) for info in listed if info.is_file)
            return
        # Arrow's listing would follow links.
        for folder, folders, files in os.walk(
            self._folder, onerror=lambda exc: self.apart.add(str(exc.filename))
        ):
            for path in (Path(folder, name) for name in (*folders, *files)):
                name = str(path.relative_to(self._folder))
                if path.is_symlink():
                    self.apart.add(name)
                elif path.is_file():
                    yield name, path.stat().st_mtime

    def _changed(self) -> ConfigError:
        return ConfigError(
            f"{self.lake.name} has changed meanwhile, so nothing was deleted. Run the command again"
        )


def _local_path(location: str) -> Path | None:
    path = re.sub(r"^file:(//)?", "", location)
    return None if "://" in path else Path(path).resolve()


def _tidy(folder: Path, deleted: Path) -> None:
    """Remove Hadoop's checksum of a file, and empty folders: their names hold the values of partitions."""
    with contextlib.suppress(OSError):
        (folder / deleted.with_name(f".{deleted.name}.crc")).unlink(missing_ok=True)
        for parent in deleted.parents[:-1]:
            (folder / parent).rmdir()
