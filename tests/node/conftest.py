"""What tests of a node share: a folder for homes, and silence."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import structlog

from api_calls import run_solo_node
from comity.node.api import step_requests
from in_process_nodes import InProcessNode, create_short_temp_dir


@pytest.fixture
def place() -> Iterator[Path]:
    """A folder whose path is short enough for the sockets in it."""
    with create_short_temp_dir() as folder:
        yield folder


@pytest.fixture
async def house(place: Path) -> AsyncIterator[InProcessNode]:
    """The running node of a coalition of one, with a credential for automation."""
    async with run_solo_node(place) as running:
        yield running


@pytest.fixture(autouse=True)
def silent_log() -> Iterator[None]:
    """Nodes log in this process: not into the output of the commands.

    An exception is written as a node writes it: structlog's own way reads all variables, while threads change them.
    """
    structlog.configure(
        processors=[structlog.processors.format_exc_info, structlog.processors.KeyValueRenderer()],
        logger_factory=structlog.ReturnLoggerFactory(),
    )
    yield
    structlog.reset_defaults()


@pytest.fixture
def services(monkeypatch: pytest.MonkeyPatch) -> list:
    """The services of the nodes to which steps are submitted."""
    seen, prepare = [], step_requests.prefetch_step_inputs

    async def noting(service, *forms) -> None:
        seen.append(service)
        await prepare(service, *forms)

    monkeypatch.setattr(step_requests, "prefetch_step_inputs", noting)
    return seen
