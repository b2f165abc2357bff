"""Run governed definitions without a node, in a project's own tests.

In `conftest.py`, for all tests of pytest:

    pytest_plugins = ["comity.dagster_bridge.ungoverned_tests"]

Elsewhere `with ungoverned_tests():` does the same. Nothing is decided then, and no record is made. Each step says so in
the run's log and in the metadata of what it makes.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Final

import dagster as dg

from comity.dagster_bridge.introspection.internals import StepExecutionContext, get_code_location_name
from comity.protocol.errors import ConfigError

UNGOVERNED_OUTCOME: Final = "ungoverned test"
"""The value of `comity/outcome` in the metadata of an asset that a test has made."""
_UNGOVERNED_MESSAGE: Final = "runs UNGOVERNED in test mode. No node is contacted, and nothing is recorded."

_test_folders: list[Path] = []
"""The folder for the tables of each test that runs, the innermost last."""


@contextlib.contextmanager
def ungoverned_tests() -> Generator[None]:
    """Allow governed steps to run without a node. This affects only the current process.

    While this context manager is active, Comity's IO managers write tables to a temporary directory, and read only from
    that directory.
    """
    with tempfile.TemporaryDirectory(prefix="comity-tests-") as folder:
        _test_folders.append(Path(folder))
        try:
            yield
        finally:
            _test_folders.remove(Path(folder))


def is_in_test_mode(context: StepExecutionContext | None = None) -> bool:
    """Whether this process runs a project's own tests.

    Args:
        context: the step that is to run without a node.

    Raises:
        ConfigError: Dagster's webserver or daemon has launched the run of that step, so it is no test.
    """
    if _test_folders and context is not None and get_code_location_name(context.dagster_run):
        raise ConfigError(
            "ungoverned_tests() is active in a run launched by the Dagster webserver or daemon. It is"
            " intended only for tests, so remove it from the code location."
        )
    return bool(_test_folders)


def resolve_storage_path(path: str) -> Path:
    """The place of an IO manager's files: in a test, the same path within the test's temporary folder."""
    if not _test_folders:
        return Path(path)
    test_path = _test_folders[-1] / Path(path).absolute().resolve().relative_to("/")
    test_path.parent.mkdir(parents=True, exist_ok=True)
    return test_path


def log_ungoverned_step(context: StepExecutionContext) -> None:
    """Say in a run's log, and in the metadata of what the step makes, that nothing was decided."""
    context.log.warning("Comity: Step %s %s", context.step.key, _UNGOVERNED_MESSAGE)
    for output in context.step.step_outputs:
        if output.properties.asset_key is not None:
            metadata = {"comity/outcome": dg.MetadataValue.text(UNGOVERNED_OUTCOME)}
            context.add_output_metadata(metadata, output_name=output.name)


# As a plugin of pytest

_session: Final = contextlib.ExitStack()


def pytest_configure() -> None:
    """Begin before any test module is imported: definitions may look for partners' assets."""
    _session.enter_context(ungoverned_tests())


def pytest_unconfigure() -> None:
    _session.close()


def pytest_report_header() -> str:
    return f"comity: every governed step {_UNGOVERNED_MESSAGE}"


# Aliases for the names in earlier releases.
in_test = is_in_test_mode
place_of = resolve_storage_path
say_ungoverned = log_ungoverned_step
OUTCOME = UNGOVERNED_OUTCOME
