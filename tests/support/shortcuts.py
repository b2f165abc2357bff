"""Work that tests would repeat thousands of times with the same result. A process of the tests does it once.

A step looks at every module that its process has loaded, and a worker of the tests has loaded all tests and their
packages. No test changes those files, or the environment that runs it. A test of changed code writes files of its own,
and they are measured as in the product. Programs that start anew take no shortcut.
"""

from __future__ import annotations

import functools
import os
import sys
from pathlib import Path

import nacl.bindings

from comity.steps.evidence import caller, loaded_files, measurement

SIGNATURES_MAX = 8_192


def take_shortcuts() -> None:
    """Call it once, when everything is imported."""
    _pass_over_loaded_modules()
    _read_records_once()
    # Ed25519 is deterministic, and all nodes of a test check the same records. A failed check is not remembered.
    for name in ("crypto_sign", "crypto_sign_open"):
        setattr(nacl.bindings, name, functools.lru_cache(SIGNATURES_MAX)(getattr(nacl.bindings, name)))


def _pass_over_loaded_modules() -> None:
    module_files, is_installed = measurement.module_files, loaded_files.is_installed
    loaded = module_files()
    installed = frozenset(filter(is_installed, loaded))
    without = functools.lru_cache(2)(frozenset.difference)
    measurement.module_files = lambda: without(module_files(), installed)
    loaded_files.module_files = lambda: without(module_files(), loaded)
    caller.is_installed = lambda path: path in loaded or is_installed(path)


def _read_records_once() -> None:
    record_digest, environment = measurement._record_digest, os.path.realpath(sys.prefix) + os.sep

    @functools.cache
    def read(record: Path, name: str, place: str) -> tuple[bytes, measurement._Installed]:
        seen = measurement._Installed(place, ())
        return record_digest(record, name, seen), seen

    def remembered(record: Path, name: str, installed: measurement._Installed) -> bytes:
        if not installed.place.startswith(environment):
            return record_digest(record, name, installed)
        digest, seen = read(record, name, installed.place)
        installed.rows += seen.rows
        installed.doubted |= seen.doubted
        return digest

    measurement._record_digest = remembered
