"""Runs a node that accepts connections from workers, and issues worker tokens for it."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from api_calls import SOLO, publish_automation_credential
from comity.node.client import WorkerAccess, read_worker_access
from comity.node.node_dir.config import read_config, write_config
from command_line import run_comity
from in_process_nodes import InProcessNode, create_coalition, open_node_group
from memory_coalition import NORTH
from ports import find_free_ports


@dataclass
class WorkerHost:
    """A running node that accepts connections from workers."""

    node: InProcessNode

    async def issue(self, name: str, *assets: str, **options: str) -> WorkerAccess:
        patterns = [word for asset in assets for word in ("--asset", asset)]
        more = [word for key, value in options.items() for word in (f"--{key}", value)]
        return await self._fetch_access("issue", name, *patterns, *more)

    async def issue_for_agent(self, name: str) -> WorkerAccess:
        return await self._fetch_access("issue", name, "--agent")

    async def trust(self, name: str, *options: str) -> WorkerAccess:
        """Run `comity worker trust`. Replace the result's `token` with one from the workload's issuer."""
        return await self._fetch_access("trust", name, *options)

    async def _fetch_access(self, *command: str) -> WorkerAccess:
        args = ("worker", *command, "--home", self.node.home.path, "--json")
        # The command calls the node, which runs in this thread, so the command must run in another one.
        result = await trio.to_thread.run_sync(lambda: run_comity(*args))
        access = read_worker_access(result.json["variables"])
        assert access is not None
        return access


@asynccontextmanager
async def run_worker_host(directory: Path, policy=None, **settings: Any) -> AsyncGenerator[WorkerHost]:
    home = create_coalition(directory, SOLO, policy=policy)[NORTH]
    listen = f"127.0.0.1:{find_free_ports(1)[0]}"
    write_config(
        home.config, replace(read_config(home.config), workers_listen=listen, **settings), replace=True
    )
    async with open_node_group() as network:
        node = await network.start(home)
        await publish_automation_credential(node)
        yield WorkerHost(node)
