"""Measures what the node's check adds to a command that writes and shares a closed export, for `scripts/bench share`.

The baseline is the same command with a node that lacks the `tables` extra, and therefore checks nothing. The node is
restarted before each command, so every measurement includes the start of the checking process.
"""

from __future__ import annotations

import itertools
import re
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import numpy as np

from agents import update_node_config
from comity.steps.tables.arrow import pa, pc, pq
from node_processes import ProcessMember, run_process_studies
from ports import find_free_ports
from study_coalitions import INSTITUTE, NORTH, back_up_node, build_policy_toml

STEP: Final = """
import sys, comity, pyarrow.parquet
home, asset, source = sys.argv[1:]
with comity.step(outputs=[asset], home=home, store=comity.Files(f"{home}-data", versions=0), wait_max_s=600) as step:
    step.write(asset, pyarrow.parquet.read_table(source))
"""
ENTRY: Final = 'keep = ["days", "note"]\nwithhold = ["email"]\npseudonymize = ["id"]'
ASSETS: Final = ("plain", "sealed")
LEVELS: Final = {"none": "basic", "basic": "basic", "full": "required"}
"""The value of `check_shares` for each level that `comity share` reports."""
BASELINES: Final = {f"{asset}_{level}": f"{asset}_none" for asset in ASSETS for level in ("basic", "full")}
FILE_BYTES_PER_ROW: Final = 100
DECIDE_EVERY_S: Final = 2.0


def write_source(path: Path, megabytes: float) -> None:
    """Write visits with unique IDs and notes of 30 made-up words, of which one in twenty is a number."""
    random = np.random.default_rng(99)
    rows = int(megabytes * 1_000_000 / FILE_BYTES_PER_ROW)
    words = ["".join(random.choice(list("etaoinshrdlu"), random.integers(2, 9))) for _ in range(19_000)]
    vocabulary = pa.array([*words, *map(str, range(1_000))])

    def build_batch(ids: Any) -> Any:
        notes = pc.binary_join_element_wise(
            *map(vocabulary.take, random.integers(0, 20_000, (30, len(ids)))), " "
        )
        return pa.table(
            {"id": ids, "days": ids % 30, "note": notes, "email": ["ann@mail.example"] * len(ids)}
        )

    pq.write_table(
        pa.concat_tables(map(build_batch, np.array_split(np.arange(rows), 1 + rows // 100_000))), path
    )


@contextmanager
def run_writer(writer: ProcessMember, level: str) -> Generator[int]:
    update_node_config(writer, check_shares=LEVELS[level])
    hide = "sys.modules['stdnum'] = None; " if level == "none" else ""
    program = str(Path(sys.executable).with_name("comity"))
    code = f"import sys, runpy; {hide}runpy.run_path({program!r}, None, '__main__')"
    arguments = [
        "node",
        "start",
        "--home",
        str(writer.home),
        "--log-file",
        str(writer.home.with_suffix(".log")),
    ]
    with subprocess.Popen([sys.executable, "-P", "-c", code, *arguments], stdout=subprocess.DEVNULL) as node:
        try:
            writer.comity("node", "status", "--until", "all", "--within", "90")
            yield node.pid
        finally:
            node.terminate()


def list_child_peaks_mb(parent: int) -> list[float]:
    peaks: list[float] = []
    for path in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            if f"\nPPid:\t{parent}\n" in (status := path.read_text()):
                peaks += [int(size) / 1024 for size in re.findall(r"VmHWM:\s*(\d+)", status)]
    return peaks


def measure_checks(samples: defaultdict[str, list[float]], megabytes: float, rounds: int) -> None:
    with run_process_studies() as studies:
        writer = studies.member(NORTH)
        reader = studies.member(INSTITUTE, "--listen", f"127.0.0.1:{find_free_ports(1)[0]}")
        entries = {f"*/{asset}": f"outgoing/{asset}\n{ENTRY}" for asset in ASSETS} | {"*/**": "open"}
        studies.create_coalition(
            "study", [writer, reader], 'sealed = ["outgoing/sealed"]\n' + build_policy_toml(entries)
        )
        back_up_node(writer)
        for asset in ASSETS:
            writer.comity("share", asset)
        assert writer.stop is not None
        writer.stop()
        (script := studies.directory / "code/step.py").parent.mkdir()
        script.write_text(STEP)
        write_source(source := studies.directory / "source.parquet", megabytes)
        for _, asset, level in itertools.product(range(rounds), ASSETS, LEVELS):
            print(f"Measuring the {asset} export with the check {level!r}", file=sys.stderr)
            with run_writer(writer, level) as pid:
                began = time.perf_counter()
                step = subprocess.Popen(
                    [sys.executable, script, writer.home, asset, source], cwd=script.parent
                )
                samples[f"decision_{level} s"] += measure_decisions_until_exit(step, reader)
                samples[f"{asset}_{level} s"].append(time.perf_counter() - began)
                if step.returncode or writer.comity("why", asset)["share_check"] != level:
                    raise SystemExit("The step failed, or the node ran a different check than expected.")
                if level != "none":
                    samples[f"{asset}_{level}_memory MB"] += list_child_peaks_mb(pid)
        samples["export MB"].append(Path(f"{writer.home}-data/plain.parquet").stat().st_size / 1_000_000)


def measure_decisions_until_exit(step: subprocess.Popen[bytes], reader: ProcessMember) -> list[float]:
    """Return the latencies of regular decisions that need the writer's vote."""
    latencies: list[float] = []
    while step.returncode is None:
        began = time.perf_counter()
        if reader.step(f"decided/{step.pid}_{len(latencies)}").outcome != "execute":
            raise SystemExit("A decision failed during the upload.")
        latencies.append(time.perf_counter() - began)
        with suppress(subprocess.TimeoutExpired):
            step.wait(DECIDE_EVERY_S)
    return latencies
