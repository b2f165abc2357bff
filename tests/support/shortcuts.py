"""Speeds up the test process by caching work that tests would repeat thousands of times with the same result.

To measure its code, a step inspects every module that its process has loaded, and a pytest worker has loaded all tests
and their dependencies. No test changes those files or the Python environment, so the results can be cached. A test of
changed code writes its own files, which are measured as in production. Freshly started programs don't use these
shortcuts.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import pickle
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import cedarpy
import nacl.bindings

from comity.node.coalition import coalition_file
from comity.steps.evidence import caller, loaded_files, measurement, sources

SIGNATURES_MAX = 8_192
TOML_DOCUMENTS_MAX = 256
TOML_CHARS_MAX = 65_536
_TESTS = f"{Path(__file__).resolve().parents[1]}/"
_SENTINEL_MODULE = "_before_the_tests"


def install_shortcuts() -> None:
    """Patch Comity and its dependencies to cache repeated work. Call this once, after all imports."""
    _skip_preloaded_modules()
    _cache_package_record_digests()
    _cache_toml_documents()
    _cache_test_source_listings()
    _skip_checks_of_own_environment()
    # The production cache holds two coalition files, but a test runs many nodes in one process.
    coalition_file._parse_coalition_file_cached = functools.lru_cache(32)(
        coalition_file._parse_coalition_file_cached.__wrapped__
    )
    cedarpy.policies_to_json_str = functools.lru_cache(1_024)(cedarpy.policies_to_json_str)
    skip_dbt_stack_inspection()
    # Ed25519 is deterministic, and all nodes in a test verify the same records. Failed verifications are not cached.
    for name in ("crypto_sign", "crypto_sign_open"):
        setattr(nacl.bindings, name, functools.lru_cache(SIGNATURES_MAX)(getattr(nacl.bindings, name)))


def skip_dbt_stack_inspection() -> None:
    """Stop dbt adapters from searching all loaded modules for every stack frame, which they do only for a log label."""
    if flags := sys.modules.get("dbt_common.behavior_flags"):
        flags.BehaviorFlagRendered._default_source = staticmethod(lambda: "Unknown")


def cache_package_measurement() -> None:
    """Hash the installed packages in a fork server, so that the processes that it forks don't have to."""
    _cache_package_record_digests()
    measurement.measure_distributions(sys.path)


def _cache_toml_documents() -> None:
    """Parse each settings file once, instead of in every command. Each caller gets its own copy of the values."""
    parse = tomllib.loads
    parse_once = functools.lru_cache(TOML_DOCUMENTS_MAX)(lambda text: pickle.dumps(parse(text)))
    tomllib.loads = lambda text, /, **options: (
        parse(text, **options) if options or len(text) > TOML_CHARS_MAX else pickle.loads(parse_once(text))  # noqa: S301  this process wrote the bytes
    )


def _skip_preloaded_modules() -> None:
    loaded = measurement.get_loaded_module_files()
    is_installed = loaded_files.is_installed
    own_files = frozenset(itertools.filterfalse(is_installed, loaded))
    own_module_globals = [
        module_globals
        for module_globals in caller._list_loaded_module_globals()
        if str(module_globals.get("__file__")) in own_files
    ]
    # `sys.modules` preserves insertion order, so every module that is loaded later comes after this sentinel.
    last = sys.modules[_SENTINEL_MODULE] = ModuleType(_SENTINEL_MODULE)
    add_own_files = functools.lru_cache(1)(own_files.union)
    cached_difference = functools.lru_cache(1)(frozenset.difference)

    def list_later_namespaces() -> list[dict[str, object]]:
        later = itertools.takewhile(lambda module: module is not last, reversed(sys.modules.copy().values()))
        return [object.__getattribute__(m, "__dict__") for m in later if issubclass(type(m), ModuleType)]

    @functools.lru_cache(1)
    def collect_later_files(_count: int, _newest: object) -> frozenset[str]:
        return frozenset(
            file for names in list_later_namespaces() if isinstance(file := names.get("__file__"), str)
        )

    def get_later_files() -> frozenset[str]:
        with contextlib.suppress(RuntimeError, TypeError):  # concurrent import, or an unhashable module
            return collect_later_files(len(sys.modules), next(reversed(sys.modules.values())))
        return collect_later_files(0, object())

    measurement.get_loaded_module_files = sources.get_loaded_module_files = lambda: add_own_files(
        get_later_files()
    )
    loaded_files.get_loaded_module_files = lambda: cached_difference(get_later_files(), loaded)
    caller._list_loaded_module_globals = lambda: own_module_globals + list_later_namespaces()
    # Ignore the modules that earlier tests have left in the process.
    caller._list_running_files = lambda _: set()
    caller.is_installed = lambda path: path in loaded or is_installed(path)


def _skip_checks_of_own_environment() -> None:
    """Skip checking for changes in the thousands of installed modules that earlier tests have imported."""
    is_changed = loaded_files.is_changed_since
    environment = sys.prefix + os.sep
    loaded_files.is_changed_since = lambda path, since: (
        not path.startswith(environment) and is_changed(path, since)
    )


def _cache_test_source_listings() -> None:
    """Cache the source file listings for steps that are defined in test files.

    The source of such a step is the test file and everything that the file imports.
    """

    def cache_for_test_paths(read: Callable[[Any], Any]) -> Callable[[Any], Any]:
        cached = functools.cache(read)
        return lambda path: (cached if f"{path}/".startswith(_TESTS) else read)(path)

    sources._list_folder, sources._list_code_files = (
        cache_for_test_paths(sources._list_folder),
        cache_for_test_paths(sources._list_code_files),
    )
    imported_by = loaded_files._find_project_imports
    clone = f"{Path(_TESTS).parent}/"
    loaded_files._find_project_imports = cache_for_test_paths(
        lambda path: {
            file for file in imported_by(path) if file.startswith(clone) or not path.startswith(_TESTS)
        }
    )
    code = caller.ProjectCode = cache_for_test_paths(sources.ProjectCode)
    if bridge := sys.modules.get("comity.dagster_bridge.introspection.asset_sources"):
        bridge.ProjectCode = code


def _cache_package_record_digests() -> None:
    record_digest = measurement._hash_record_file
    environment = os.path.realpath(sys.prefix) + os.sep

    @functools.cache
    def hash_package_record(
        record: Path, name: str, install_dir: str
    ) -> tuple[bytes, measurement._InstallDirectory]:
        seen = measurement._InstallDirectory(install_dir, ())
        return record_digest(record, name, seen), seen

    def get_cached_record_digest(record: Path, name: str, installed: measurement._InstallDirectory) -> bytes:
        if not installed.directory.startswith(environment):
            return record_digest(record, name, installed)
        digest, seen = hash_package_record(record, name, installed.directory)
        installed.record_rows += seen.record_rows
        installed.possibly_edited |= seen.possibly_edited
        return digest

    measurement._hash_record_file = get_cached_record_digest
