"""Measure the web UI's pages in Chromium on a node with a quarter's history, and decisions while the overview updates.

Two organizations have a node each. The history is written directly into the store of the first one. The floor of a
decision is the same request while no page is open.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import count, islice

from playwright.sync_api import Page, sync_playwright

from benches.bridge import Coalition
from benches.figures import build_metric, compute_percentile, describe_machine, format_metrics
from benches.grow import DECISION_TIMEOUT_S, run_small_step
from benches.history import build_history_policy, create_history
from browser import CHROMIUM_FLAGS, find_chromium
from comity.node.client import NodeClient
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from organizations import find_free_ports

PAGES = {
    "overview": ("#/overview/92", "#flows"),
    "decisions": ("#/decided", "#chart"),
    "uses": ("#/uses/92/out%2F1", "#days-30"),
    "why": ("#/why/out%2F1", "main .card"),
    "column": ("#/why/out%2F1.email", "#column-0"),
}
"""Each page's address, and an element that exists once it has loaded."""
IDLE_STEPS = 200


def enable_web_ui(home: NodeDirectory) -> None:
    listen = f"127.0.0.1:{find_free_ports(1)[0]}"
    write_config(home.config, replace(read_config(home.config), page_listen=listen), replace=True)


def measure_page(page: Page, address: str, name: str) -> float:
    """Load a page from nothing, as a bookmark does, and return the seconds until it is displayed."""
    page.goto("about:blank")
    began = time.perf_counter()
    page.goto(address + PAGES[name][0])
    page.locator(PAGES[name][1]).first.wait_for()
    return time.perf_counter() - began


def iter_step_times(client: NodeClient) -> Iterator[float]:
    for number in count():
        began = time.perf_counter()
        run_small_step(client, "plain/live", f"live-{number}")
        yield time.perf_counter() - began


def measure(coalition: Coalition, page: Page, rounds: int) -> dict[str, list[float]]:
    home = coalition.homes[0].path
    steps = iter_step_times(NodeClient.from_directory(home, timeout_s=DECISION_TIMEOUT_S))
    samples = {"step_idle": list(islice(steps, IDLE_STEPS)), "step_busy": []}
    link = run_comity("page", "--home", home, "--json").json["link"]
    page.set_default_timeout(600_000)
    # The node is busiest while it reads its history for the first overview.
    page.goto(link)
    began = time.perf_counter()
    while not page.locator("#flows").count():
        samples["step_busy"] += islice(steps, 10)
    samples["overview_first_while_busy"] = [time.perf_counter() - began]
    for name in PAGES:
        cold, *samples[name] = (measure_page(page, link.partition("#")[0], name) for _ in range(1 + rounds))
        samples[f"{name}_first"] = [cold]
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench overview", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=15, help="loads of each page, after the first")
    parser.add_argument("--size", type=int, default=20_000, help="decisions")
    parser.add_argument("--assets", type=int, default=1_000, help="assets (an even number)")
    parser.add_argument(
        "--exports", type=int, default=200, help="how many of the assets are exports (an even number)"
    )
    options = parser.parse_args()
    load = os.getloadavg()[0]
    with create_short_temp_dir() as folder:
        coalition = Coalition(folder, 2, build_history_policy())
        try:
            enable_web_ui(coalition.homes[0])
            create_history(coalition, options.size, assets=options.assets, exports=options.exports)
            with sync_playwright() as driver:
                chromium = driver.chromium.launch(executable_path=find_chromium(), args=list(CHROMIUM_FLAGS))
                samples = measure(coalition, chromium.new_page(), options.rounds)
        finally:
            coalition.close()
    metrics = [build_metric(name, statistics.median(samples[name]), "s", None) for name in PAGES]
    for percent in (50, 99):
        busy, idle = (compute_percentile(samples[name], percent / 100) for name in ("step_busy", "step_idle"))
        metrics.append(build_metric(f"step_p{percent}", busy, "s", idle))
    if not options.json:
        print(format_metrics(metrics))
    print(
        json.dumps(
            {
                "bench": "overview",
                "machine": describe_machine(load, options.rounds, samples),
                "figures": metrics,
            }
        )
    )


if __name__ == "__main__":
    main()
