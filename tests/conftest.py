"""Configures test ordering and Hypothesis profiles, and defines shared fixtures such as third-party test vectors."""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import itertools
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest
from _pytest.assertion import rewrite
from hypothesis import settings

pytest_plugins = ["run_journal", "landing_tier"]

ROOT = Path(__file__).resolve().parents[1]
SLOW_FILE = re.compile(r"^pytestmark = (\[\s*)?pytest\.mark\.slow(_file)?\b", re.MULTILINE)
THOROUGH = os.environ.get("COMITY_THOROUGH") == "1"
VECTORS = Path(os.environ.get("COMITY_VECTORS") or ROOT.parent / "shared" / "vectors")
NO_VECTORS = "The third-party test vectors were not found. Set COMITY_VECTORS to their directory."
CHEAP = ("tests/attestation/", "tests/protocol/", "tests/spec/")
_case_counters = defaultdict[str, Iterator[int]](itertools.count)

# These tests write filter lists on their own nodes. To act as a user's test does, delete the variable.
os.environ["COMITY_ALLOW_TEST_LISTS"] = "1"

# Deadlines are disabled because the machine is shared, and the benchmarks measure speed. Each failure prints
# a blob, which `@reproduce_failure` can use to reproduce the failure elsewhere.
settings.register_profile("default", max_examples=50, deadline=None, print_blob=True)
settings.register_profile("thorough", max_examples=5_000, deadline=None, print_blob=True)
PROFILE = os.environ.get("COMITY_HYPOTHESIS", "default")
settings.load_profile(PROFILE)


def pytest_report_header() -> str:
    """Report the active Hypothesis profile, and how to select a more thorough one."""
    return f"comity: hypothesis tries as in {PROFILE!r} (COMITY_HYPOTHESIS=default|thorough)"


def pytest_configure(config: pytest.Config) -> None:
    """Send tests to workers in our order. By default, xdist would start with the largest groups."""
    config.option.loadscopereorder = False


def pytest_collection(session: pytest.Session) -> None:
    """Pause the garbage collector, because imports create millions of objects but little garbage."""
    gc.disable()
    if is_full_run(session.config) and hasattr(session.config, "workerinput") and not sys.dont_write_bytecode:
        compile_worker_share(session.config)


def is_full_run(config: pytest.Config) -> bool:
    return config.args_source is pytest.Config.ArgsSource.TESTPATHS


def compile_worker_share(config: pytest.Config) -> None:
    """Compile this worker's share of the test files into pytest's cache.

    Otherwise, every worker would compile every file in a fresh clone.
    """
    number = int(config.workerinput["workerid"][2:])
    workers = config.workerinput["workercount"]
    for path in sorted((ROOT / "tests").rglob("test_*.py"))[number::workers]:
        cached = rewrite.get_cache_dir(path) / (path.stem + rewrite.PYC_TAIL)
        if rewrite._read_pyc(path, cached) is None and rewrite.try_makedirs(cached.parent):
            # If a file can't be compiled, the error is reported when the file is imported.
            with contextlib.suppress(SyntaxError):
                status, code = rewrite._rewrite_test(path, config)
                rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, status, cached)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Ignore files that contain only slow tests in a quick run, and ignore `tests/neighbours` unless requested."""
    if collection_path == ROOT / "tests/neighbours" and not os.environ.get("COMITY_NEIGHBOURS"):
        return True
    if config.option.markexpr != "not slow" or not collection_path.match("test_*.py"):
        return None
    text = collection_path.read_text(encoding="utf-8")
    return True if SLOW_FILE.search(text) and "pytest.mark.quick" not in text else None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the slow cases of a parametrized test, and the slow tests in a `slow_file`."""
    mostly_slow_marker = item.get_closest_marker("mostly_slow")
    if (
        mostly_slow_marker
        and next(_case_counters[item.nodeid.partition("[")[0]]) % mostly_slow_marker.args[0]
    ):
        item.add_marker(pytest.mark.slow)
    if item.get_closest_marker("slow_file") and not item.get_closest_marker("quick"):
        item.add_marker(pytest.mark.slow)
    if is_full_run(item.config) and not item.get_closest_marker("xdist_group"):
        item.add_marker(pytest.mark.xdist_group(get_file_group(item)))


def get_file_group(item: pytest.Item) -> str:
    """Return the xdist group for a test's file.

    In a full run, each file goes to a single worker, so that its fixtures are created only once.
    """
    return f"{item.path.parent.name}.{item.path.stem}"


def pytest_runtest_setup(item: pytest.Item) -> None:
    if is_full_run(item.config):
        from huge_pages import keep_memory_in_huge_pages

        keep_memory_in_huge_pages()
    for mark in item.iter_markers("thorough") if not THOROUGH else ():
        pytest.skip(f"{mark.args[0]}: set COMITY_THOROUGH=1")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run explicit xdist groups first and fast files last, so that no worker is idle at the end."""

    def get_priority(item: pytest.Item) -> int:
        if item.nodeid.startswith(CHEAP):
            return 2
        group = item.get_closest_marker("xdist_group")
        return 0 if group and group.args != (get_file_group(item),) else 1

    items.sort(key=get_priority)


def pytest_collection_finish() -> None:
    """Freeze the imported objects, which are long-lived, so that the garbage collector doesn't keep scanning them."""
    from forked_runners import install_forked_runners
    from node_barrier import install_barrier
    from shortcuts import install_shortcuts

    install_forked_runners()
    install_barrier()
    install_shortcuts()
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
    gc.enable()


@pytest.fixture(scope="session")
def thorough() -> bool:
    """Return whether to run every case of the large test matrices (`COMITY_THOROUGH=1`) instead of a subset."""
    return THOROUGH


@pytest.fixture(autouse=True)
def no_time_limit_if_thorough():
    """Disable the timeout in thorough mode, where tests are expected to take a long time."""
    if THOROUGH:
        faulthandler.cancel_dump_traceback_later()


@pytest.fixture(scope="session")
def vectors() -> Path:
    """Return the directory of third-party test vectors: `$COMITY_VECTORS`, or `../shared/vectors`.

    The vectors are not part of the repository, so the test is skipped if they are absent. A `COMITY_VECTORS` that
    isn't an existing directory is an error.
    """
    if VECTORS.is_dir():
        return VECTORS
    if os.environ.get("COMITY_VECTORS"):
        pytest.fail(f"COMITY_VECTORS is not a directory: {VECTORS}")
    pytest.skip(NO_VECTORS)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print a notice if tests were skipped because the third-party vectors are absent."""
    count = sum(NO_VECTORS in str(report.longrepr) for report in terminalreporter.stats.get("skipped", ()))
    if count:
        terminalreporter.section("NOTICE", yellow=True)
        terminalreporter.line(f"{NO_VECTORS} Tests skipped for this reason: {count}.")


@pytest.fixture(params=[False, pytest.param(True, marks=pytest.mark.slow)], ids=["no-gossip", "gossip"])
def gossip(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Run a test with gossip disabled in `virtual_time_nodes`, and again with gossip enabled as a slow case.

    No behavior may depend on whether the nodes gossip.
    """
    monkeypatch.setattr("virtual_time_nodes.GOSSIP", request.param)
    return bool(request.param)


def pytest_sessionfinish() -> None:
    """Stop the engines that tests started, and collect garbage once instead of letting pytest do so five times."""
    if "warehouses" in sys.modules:
        sys.modules["warehouses"].stop_all_engines()
    gc.collect()
    gc.freeze()
