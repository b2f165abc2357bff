"""Measures the files of the loaded modules again after the work: packages, and code outside of the code location."""

from __future__ import annotations

import functools
import os
import sys
import sysconfig
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from comity.node.client import TermForm
from comity.protocol.errors import ConfigError
from comity.steps.evidence.code_files import until_changed
from comity.steps.evidence.measurement import (
    COARSE_NS,
    CodeMeasurement,
    file_digest,
    is_touched,
    measure_distributions,
    module_files,
    own_distributions,
)
from comity.steps.tables.formats import UnwritableError

AGAIN_S: Final = 1.0
"""The least time between two looks of one step, which may write thousands of outputs. One takes milliseconds."""
_INSTALLED: Final = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")
_remembered_digest: Final = until_changed(file_digest)


class LoadedFiles:
    """The files of this process, from the beginning of some work.

    A file is read only if its times say that something was done to it. An installed file is then compared with its
    `RECORD`, and any other file with its digest from the beginning.
    """

    def __init__(self) -> None:
        self._since_ns = own_distributions().taken_from_ns or time.time_ns() - COARSE_NS
        self._looked_at, self._found = -AGAIN_S, ""
        _, others = _installed_and_others(module_files())
        self._digests = {path: digest for path in others if (digest := digest_of(path))}

    def changed(self) -> str:
        """A loaded file that was changed or removed since the beginning; empty if there is none.

        Raises:
            ConfigError: the distributions cannot be measured.
        """
        if not self._found and time.monotonic() - self._looked_at >= AGAIN_S:
            self._found, self._looked_at = min(self._changed(), default=""), time.monotonic()
        return self._found

    def _changed(self) -> Iterator[str]:
        yield from (path for path, digest in self._digests.items() if digest_of(path) != digest)
        installed, _ = _installed_and_others(module_files())
        touched = [path for path in installed if is_touched(path, self._since_ns)]
        suspects = {os.path.realpath(path) for path in touched}
        yield from (path for path in touched if not Path(path).exists())
        if touched and measure_distributions(sys.path, suspects) != own_distributions():
            yield from touched


def require_unchanged(code: CodeMeasurement, loaded: LoadedFiles | None) -> None:
    """Check that the measured code is the code that will run or, with `loaded`, the code that has run.

    Raises:
        UnwritableError: `context_drifted`.
    """
    try:
        if changed := code.changed(ran=loaded is not None):
            raise ConfigError(f"{changed} was changed after the definitions were loaded from {code.root}")
        if loaded is not None and (changed := loaded.changed()):
            raise ConfigError(f"{changed}, which the process has loaded, was changed during the work")
    except ConfigError as exc:
        raise UnwritableError(TermForm("context_drifted", message=str(exc))) from exc


@functools.lru_cache(maxsize=1)
def _installed_and_others(paths: frozenset[str]) -> tuple[list[str], list[str]]:
    """The files of installed packages, and the other files without those of the standard library."""
    installed, library = list(filter(is_installed, paths)), f"{sysconfig.get_path('stdlib')}{os.sep}"
    return installed, [path for path in paths.difference(installed) if not path.startswith(library)]


def is_installed(path: str) -> bool:
    return _INSTALLED[0] in path or _INSTALLED[1] in path


def digest_of(path: str) -> bytes:
    """The digest of a file; empty if it cannot be read."""
    try:
        return _remembered_digest(path)
    except OSError:
        return b""
