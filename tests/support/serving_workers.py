"""A node that serves workers, with what issues their tokens."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from api_calls import SOLO, equip
from comity.node.client import WorkerAccess, read_worker_access
from comity.node.node_dir.config import read_config, write_config
from command_line import comity
from houses import RunningHouse, found, street
from ports import free_ports
from world import NORTH


@dataclass
class Served:
    """A node that serves workers."""

    house: RunningHouse

    async def issue(self, name: str, *assets: str, **options: str) -> WorkerAccess:
        patterns = [word for asset in assets for word in ("--asset", asset)]
        more = [word for key, value in options.items() for word in (f"--{key}", value)]
        words = ("worker", "issue", name, *patterns, *more, "--home", self.house.home.path, "--json")
        # The command asks the node, which runs in this thread.
        said = await trio.to_thread.run_sync(lambda: comity(*words))
        access = read_worker_access(said.json["variables"])
        assert access is not None
        return access


@asynccontextmanager
async def serving(place: Path, **settings: Any) -> AsyncGenerator[Served]:
    home = found(place, SOLO)[NORTH]
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    write_config(
        home.config, replace(read_config(home.config), workers_listen=listen, **settings), replace=True
    )
    async with street() as here:
        house = await here.start(home)
        await equip(house)
        yield Served(house)
