"""Shared fixtures for node tests, including a temporary location for node directories and log suppression."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import structlog

from api_calls import run_solo_node
from comity.node.api import step_requests
from in_process_nodes import InProcessNode, create_short_temp_dir


@pytest.fixture
def temp_dir() -> Iterator[Path]:
    """Yield a temporary directory whose path is short enough for Unix sockets."""
    with create_short_temp_dir() as folder:
        yield folder


@pytest.fixture
async def solo_node(temp_dir: Path) -> AsyncIterator[InProcessNode]:
    """Yield the running node of a single-member coalition, with an automation credential."""
    async with run_solo_node(temp_dir) as node:
        yield node


@pytest.fixture(autouse=True)
def silent_log() -> Iterator[None]:
    """Keep the logs of in-process nodes out of the commands' output.

    Exceptions are formatted as they are in a real node, because structlog's default formatter reads all variables
    while other threads are changing them.
    """
    structlog.configure(
        processors=[structlog.processors.format_exc_info, structlog.processors.KeyValueRenderer()],
        logger_factory=structlog.ReturnLoggerFactory(),
    )
    yield
    structlog.reset_defaults()


@pytest.fixture
def node_services(monkeypatch: pytest.MonkeyPatch) -> list:
    """Return a list that collects the service of each node that a step is submitted to."""
    recorded_services = []
    original_prefetch = step_requests.prefetch_step_inputs

    async def record_and_prefetch(service, *requests) -> None:
        recorded_services.append(service)
        await original_prefetch(service, *requests)

    monkeypatch.setattr(step_requests, "prefetch_step_inputs", record_and_prefetch)
    return recorded_services
