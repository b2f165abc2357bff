"""Runs governed definitions without a node, for use in a project's own tests.

To enable this for all pytest tests, add the following to `conftest.py`:

    pytest_plugins = ["comity.dagster_bridge.ungoverned_tests"]

Elsewhere, use `with ungoverned_tests():`. In this mode, no decisions are made and no records are created. Each step
reports this in the run's log and in the metadata of its outputs.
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
"""The value of `comity/outcome` in the metadata of an asset that a test materialized."""
_UNGOVERNED_MESSAGE: Final = "runs UNGOVERNED in test mode. No node is contacted, and nothing is recorded."

_test_folders: list[Path] = []
"""The temporary table directory of each active test context, with the innermost last."""


@contextlib.contextmanager
def ungoverned_tests() -> Generator[None]:
    """Allow governed steps to run without a node. This affects only the current process.

    ```python
    with ungoverned_tests():
        assert dg.materialize([patients, partner_export]).success
    ```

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
    """Check whether `ungoverned_tests` is active in this process.

    Args:
        context: the step that is about to run without a node.

    Raises:
        `ConfigError`: if test mode is active, but the step's run was launched by the Dagster webserver or daemon and so
            is not a test.
    """
    if _test_folders and context is not None and get_code_location_name(context.dagster_run):
        raise ConfigError(
            "ungoverned_tests() is active in a run launched by the Dagster webserver or daemon. It is"
            " intended only for tests, so remove it from the code location."
        )
    return bool(_test_folders)


def resolve_storage_path(path: str) -> Path:
    """Return the path for an IO manager's files. In test mode, `path` is moved under the test's temporary directory."""
    if not _test_folders:
        return Path(path)
    test_path = _test_folders[-1] / Path(path).absolute().resolve().relative_to("/")
    test_path.parent.mkdir(parents=True, exist_ok=True)
    return test_path


def log_ungoverned_step(context: StepExecutionContext) -> None:
    """Report in the run's log, and in the metadata of the step's assets, that the step ran without a decision."""
    context.log.warning("Comity: Step %s %s", context.step.key, _UNGOVERNED_MESSAGE)
    for output in context.step.step_outputs:
        if output.properties.asset_key is not None:
            metadata = {"comity/outcome": dg.MetadataValue.text(UNGOVERNED_OUTCOME)}
            context.add_output_metadata(metadata, output_name=output.name)


# Hooks for use as a pytest plugin.

_session: Final = contextlib.ExitStack()


def pytest_configure() -> None:
    """Enable test mode before any test module is imported, because definitions may look up partners' assets."""
    _session.enter_context(ungoverned_tests())


def pytest_unconfigure() -> None:
    _session.close()


def pytest_report_header() -> str:
    return f"comity: every governed step {_UNGOVERNED_MESSAGE}"
