"""Measure decisions of four members while the requester's open invitation is flooded, and without a flood, by turns.

The flood comes from this process at nice 19, so that it takes no processor from the nodes. It therefore sends less
while they decide. The share of a core that the flooded node uses is measured while the nodes are idle.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import statistics
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import trio

from benches.decide import Cluster
from benches.figures import build_metric, describe_machine, format_metrics
from comity.gossip.invitees import derive_invitee_key
from floods import KINDS, MANY_SOURCES, SINGLE_SOURCE, Flood

SEED = bytes(32)
TURNS = 3
BURST_S = 1.5
"""How long to wait before measuring, because the node accepts a burst of handshakes when a flood starts."""
IDLE_S = 1.0


async def measure_floods(cluster: Cluster, rounds: int) -> list[dict[str, Any]]:
    port = int(cluster.peers[0]["addresses"][0].rpartition("/")[2])
    key = bytes.fromhex(cluster.peers[0]["key"])
    metrics = list[dict[str, Any]]()
    first = 0

    async def run_command(**command: Any) -> dict[str, Any]:
        return await trio.to_thread.run_sync(partial(cluster.run_command, 0, **command))

    async def measure_decisions() -> list[float]:
        nonlocal first
        first += rounds + 10
        return list(
            (await run_command(do="latency", rounds=rounds, first=first - rounds - 10, quorum=3))["decide"]
        )

    await run_command(do="invite", key=derive_invitee_key(SEED).hex())
    for kind, sources in ((kind, sources) for kind in KINDS for sources in (SINGLE_SOURCE, MANY_SOURCES)):
        quiet = list[float]()
        flooded = list[float]()
        shares = list[float]()
        rates = list[float]()
        for _ in range(TURNS):
            quiet += await measure_decisions()
            flood = Flood(kind, sources, port, key, SEED)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(flood.run)
                await trio.sleep(BURST_S)
                cpu = (await run_command(do="cpu"))["cpu"]
                began = trio.current_time()
                tried = flood.attempts
                await trio.sleep(IDLE_S)
                shares.append(((await run_command(do="cpu"))["cpu"] - cpu) / (trio.current_time() - began))
                flooded += await measure_decisions()
                rates.append((flood.attempts - tried) / (trio.current_time() - began))
                nursery.cancel_scope.cancel()
            # Wait, because the kernel still has connections queued from the flood.
            await trio.sleep(IDLE_S)
        name = f"{kind}_{len(sources)}"
        metrics += [
            build_metric(f"{name}_p50", statistics.median(flooded), "s", statistics.median(quiet)),
            build_metric(f"{name}_cpu", statistics.median(shares), "core", None),
            build_metric(f"{name}_rate", statistics.median(rates), "1/s", None),
        ]
    return metrics


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench flood", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=20, help="decisions in each turn")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    # libp2p logs every failed handshake.
    logging.disable()
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(4, Path(folder), 4 * len(KINDS) * TURNS * (options.rounds + 10))
        try:
            os.nice(19)
            metrics = trio.run(measure_floods, cluster, options.rounds)
        finally:
            cluster.close()
    if not options.json:
        print(format_metrics(metrics))
    print(
        json.dumps(
            {"bench": "flood", "machine": describe_machine(load, options.rounds, {}), "figures": metrics}
        )
    )


if __name__ == "__main__":
    main()
