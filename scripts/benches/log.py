"""Measure a log of many records: proofs, bytes, the report of one day, the node's start, and the upgrade to a log.

A year of decisions is written directly into the store of one node, with a checkpoint for each hour. With `--before`,
the floors of start and memory are those of an earlier commit, on the same store without its log.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Final

from benches.bridge import Coalition
from benches.figures import build_metric, describe_machine, format_metrics
from benches.grow import DECISION_TIMEOUT_S, STARTS, read_process_memory_mb, run_small_step
from benches.past import add_past_decisions, get_store_path
from comity.attestation.authority.signing import SigningKey
from comity.attestation.logs.notes import Checkpoint, cosign, sign_note
from comity.attestation.logs.origins import build_cosigner_verifier
from comity.attestation.logs.tree import (
    build_consistency_proof,
    build_inclusion_proof,
    hash_leaf,
    is_consistent,
    is_included,
)
from comity.node.client import NodeClient
from comity.node.clock import DAY_S, HOUR_S
from comity.node.node_dir.config import read_config
from comity.node.node_dir.keystore import load_seed
from comity.node.node_dir.node_directory import NODE_KEY, NodeDirectory
from comity.node.store.log_tree import LogTree
from comity.node.store.queries import Store
from comity.node.store.state_rows import CheckpointRow
from comity.node.store.tables import SCHEMA_WITH_MERKLE_LOG
from comity.protocol.serialization.toml_values import format_utc_timestamp
from in_process_nodes import create_short_temp_dir
from older_stores import downgrade_store, execute_sql

RECORDS_PER_DECISION: Final = 6
"""Each decision adds six log entries: the intent, vote request, vote, permit, start record, and materialization record.
"""
YEAR_S: Final = 365 * DAY_S
PROOFS: Final = 500
SHORT_REPORTS: Final = 3
UNITS: Final = {
    "inclusion": "ms",
    "consistency": "ms",
    "bytes_per_record": "B",
    "audit": "s",
    "verify": "s",
    "report_mb": "MB",
    "audit_short": "s",
    "verify_short": "s",
    "report_short_mb": "MB",
    "verify_after": "s",
    "upgrade": "s",
    "upgrade_mb": "MB",
    "start": "s",
    "start_mb": "MB",
}
Samples = dict[str, list[float]]


def fill_log(coalition: Coalition, size: int) -> None:
    """Run one real decision, stop the node, and copy that decision until the log has `size` records."""
    (home,) = coalition.homes
    coalition.start()
    coalition.issue_automation_credential(home)
    run_small_step(NodeClient.from_directory(home.path, timeout_s=DECISION_TIMEOUT_S), "plain/model", "model")
    coalition.stop(0)
    decisions = -(-size // RECORDS_PER_DECISION)
    add_past_decisions([home], 0, decisions, YEAR_S, YEAR_S // decisions)


def sign_hourly_checkpoints(home: NodeDirectory) -> None:
    """Sign and store the hourly checkpoints that the node would have created for its generated history."""
    key = SigningKey.from_seed(load_seed(home.get_key_path(NODE_KEY)))
    name = build_cosigner_verifier(read_config(home.config).node, key.public_key).name
    ((origin,),) = execute_sql(get_store_path(home), "SELECT origin FROM logs")
    hours = execute_sql(
        get_store_path(home),
        "SELECT max(position) + 1, max(at) FROM leaves JOIN records USING (id) WHERE at < ? GROUP BY at / ?",
        int(time.time()) - HOUR_S,
        HOUR_S,
    )
    with closing(Store(get_store_path(home))) as store, store.open_batch():
        for size, at in hours:
            note = sign_note(
                str(Checkpoint(origin, size, LogTree(store, 0).compute_root(0, size))), origin, key
            )
            store.save(
                CheckpointRow(
                    origin, size, at, 0, note.with_signatures(cosign(note, name, key, at)).to_bytes()
                )
            )


def measure_proofs(home: NodeDirectory) -> Samples:
    """Time building and verifying inclusion and consistency proofs for random positions in the log.

    The proofs are for checkpoints near the end of the log.
    """
    samples = Samples(inclusion=[], consistency=[])
    rng = Random(1)
    with closing(Store(get_store_path(home))) as store:
        hash_of = LogTree(store, 0).compute_root
        count = store.count_leaves()
        for _ in range(PROOFS):
            size = count - rng.randrange(count // 100)
            at = rng.randrange(1, size)
            root = hash_of(0, size)
            old_root = hash_of(0, at)
            (leaf,) = store.read_leaves(at, at + 1)
            began = time.perf_counter()
            has_leaf = is_included(hash_leaf(leaf), at, size, build_inclusion_proof(at, size, hash_of), root)
            between = time.perf_counter()
            has_grown = is_consistent(at, size, build_consistency_proof(at, size, hash_of), old_root, root)
            samples["consistency"].append(1000 * (time.perf_counter() - between))
            samples["inclusion"].append(1000 * (between - began))
            if not (has_leaf and has_grown):
                raise SystemExit(f"a proof at {at} of {size} is wrong")
    return samples


def measure_audit_reports(coalition: Coalition, size: int, out: Path) -> Samples:
    """Run one more day's worth of real decisions, and time the generation and verification of their report.

    Real decisions are needed because the copied votes in the generated history would fail verification.
    """
    (home,) = coalition.homes
    coalition.restart_and_wait_until_voting(0)
    client = NodeClient.from_directory(home.path, timeout_s=DECISION_TIMEOUT_S)
    samples = Samples()

    def time_command(name: str, *words: str | Path) -> None:
        began = time.perf_counter()
        subprocess.run([Path(sys.executable).with_name("comity"), *words], stdout=sys.stderr, check=True)
        samples.setdefault(name, []).append(time.perf_counter() - began)

    audit = ("audit", "--home", home.path, "--since", format_utc_timestamp(int(time.time())))
    time_command("earlier", *audit, "--out", out / "earlier")
    for number in range(size // RECORDS_PER_DECISION * DAY_S // YEAR_S):
        run_small_step(client, f"plain/day-{number}", f"day-{number}")
    short = ("_short", "--after", str(out / "earlier"))
    for number, (suffix, *after) in enumerate([("",), *[short] * SHORT_REPORTS]):
        report = out / str(number)
        time_command(f"audit{suffix}", *audit, *after, "--out", report)
        time_command(f"verify{suffix}", "verify", report, "--roots", home.roots, "--require", "whole")
        samples[f"report{suffix}_mb"] = [sum(path.stat().st_size for path in report.rglob("*")) / 1e6]
    time_command("verify_after", "verify", out / "1", "--after", out / "earlier")
    return samples


def measure_restarts(coalition: Coalition, name: str, count: int) -> Samples:
    samples = [(coalition.restart_node(0), read_process_memory_mb(coalition.pids[0])) for _ in range(count)]
    coalition.stop(0)
    return {name: [seconds for seconds, _ in samples], f"{name}_mb": [mb for _, mb in samples]}


def measure_upgrade(coalition: Coalition, before: Path | None) -> Samples:
    """Remove the log from the store to measure its size, and then time the node's upgrade and startup.

    If `before` is the checkout of an earlier commit, that commit's startup is measured first, as the baseline.
    """
    coalition.stop(0)
    store = get_store_path(coalition.homes[0])
    used = (
        "SELECT (page_count - freelist_count) * page_size "
        "FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
    )
    ((count,),) = execute_sql(store, "SELECT count(*) FROM leaves")
    ((with_log,),) = execute_sql(store, used)
    downgrade_store(store, SCHEMA_WITH_MERKLE_LOG - 1)
    samples = Samples(bytes_per_record=[(with_log - execute_sql(store, used)[0][0]) / count])
    if before is not None:
        coalition.environment = os.environ | {"PYTHONPATH": str(before.resolve() / "src")}
        samples |= measure_restarts(coalition, "floor_start", STARTS)
        coalition.environment = None
    return samples | measure_restarts(coalition, "upgrade", 1) | measure_restarts(coalition, "start", STARTS)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench log", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--size", type=int, default=1_000_000, help="records")
    parser.add_argument("--before", type=Path, help="a checkout of the last commit without logs")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    with create_short_temp_dir() as folder, closing(Coalition(folder, members=1)) as coalition:
        fill_log(coalition, options.size)
        sign_hourly_checkpoints(coalition.homes[0])
        samples = (
            measure_proofs(coalition.homes[0])
            | measure_audit_reports(coalition, options.size, folder / "report")
            | measure_upgrade(coalition, options.before)
        )
    machine_info = describe_machine(load, PROOFS, samples)
    medians = {name: values[1] for name, values in machine_info["spread"].items()}
    metrics = [
        build_metric(name, medians[name], unit, medians.get(f"floor_{name}")) for name, unit in UNITS.items()
    ]
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "log", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
