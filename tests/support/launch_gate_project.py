"""A sample Dagster code location that is governed by a fake node, for tests of the launch gate."""

from __future__ import annotations

import textwrap
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dagster_queue import RunQueue, open_run_queue
from fake_node import FakeNode

DEFINITIONS = """
import dagster as dg
from comity.dagster_bridge import govern

daily = dg.StaticPartitionsDefinition(["mon", "tue", "wed", "thu"])

@dg.asset
def a(): ...

@dg.asset(deps=[a])
def b(): ...

@dg.asset(deps=[b])
def c(): ...

@dg.asset
def other(): ...

@dg.asset
def free(): ...

@dg.asset(partitions_def=daily, backfill_policy=dg.BackfillPolicy.single_run())
def days(): ...

sites = dg.MultiPartitionsDefinition({"day": daily, "site": dg.StaticPartitionsDefinition(["east", "north", "west"])})

@dg.asset(partitions_def=sites, backfill_policy=dg.BackfillPolicy.single_run())
def places(): ...

@dg.multi_asset(specs=[dg.AssetSpec("left"), dg.AssetSpec("right")])
def whole(): ...

@dg.multi_asset(specs=[dg.AssetSpec("one", skippable=True), dg.AssetSpec("two", skippable=True)], can_subset=True)
def parts(): ...

@dg.op
def nothing(): ...

@dg.job
def plain():
    nothing()

defs = dg.Definitions(assets=[a, b, c, other, free, days, places, whole, parts], jobs=[plain])
GOVERN
"""


@contextmanager
def open_launch_queue(
    directory: Path, node: FakeNode, govern: str = "", definitions: str = DEFINITIONS, **settings: Any
) -> Generator[RunQueue]:
    file = directory / "launched_definitions.py"
    line = govern or f'govern(defs, home="{node.home}", purpose="care", code_root="{directory}")'
    file.write_text(textwrap.dedent(definitions).replace("GOVERN", line))
    with open_run_queue(directory / "dagster", file, node.home, **settings) as run_queue:
        yield run_queue
