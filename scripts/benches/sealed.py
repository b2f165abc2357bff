"""Measure a step that reads a table and writes it again, sealed and in clear, by turns. Each step is a process.

The floor is the step in clear, plus the bare encryption of one file and decryption of one file.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

from benches.figures import build_metric, describe_machine, format_metrics
from benches.home import create_single_member_coalition
from comity.node.client.key_transport import import_crypto_module
from organizations import run_organizations
from study_coalitions import build_policy_toml

STEP = """
import json, resource, sys, time, comity, numpy, pyarrow
home, store, kind, megabytes, partitions = *sys.argv[1:4], int(sys.argv[4]), int(sys.argv[5])
keys = [f"p{each}" for each in range(partitions)] or [""]
source, result = [comity.Asset(f"{kind}/source{megabytes}", partition=each) for each in keys], f"{kind}/result"
options = {"home": home, "store": store, "purpose": "study", "code_root": store}
if sys.argv[6] == "fill":
    numbers = numpy.random.default_rng(1).integers(0, 2**63, (4, max(1, megabytes * 1_000_000 // 33)))
    with comity.step(outputs=source, **options) as step:
        for each in source:
            step.write(each.name, pyarrow.table(dict(zip("abcd", numbers))), partition=each.partition)
else:
    began = time.perf_counter()
    with comity.step(inputs=source, outputs=[result], **options) as step:
        step.write(result, step.read(source[0].name, pyarrow.Table))
    print(json.dumps([time.perf_counter() - began, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024]))
"""
KINDS = ("sealed", "clear")


def measure_raw_encryption(file: Path) -> float:
    """Return the seconds needed to encrypt and decrypt as many bytes as `file` has, in chunks that are discarded."""
    key = os.urandom(32)
    chunk = os.urandom(262_144)
    library = import_crypto_module()
    encryptor = library.Cobblestone256Encryptor(key, b"")
    decryptor = library.Cobblestone256Decryptor(key, b"")
    began = time.perf_counter()
    for _ in range(file.stat().st_size // len(chunk)):
        decryptor.update(encryptor.update(chunk))
    return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench sealed", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=7, help="how often each is measured, by turns")
    parser.add_argument("--megabytes", type=int, default=100, help="the size of each file")
    parser.add_argument("--partitions", type=int, default=0, help="partitions of the input")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = dict[str, list[float]]()
    with run_organizations() as members:
        own, *partners = members.values()
        create_single_member_coalition(
            own, 'sealed = ["secret"]\n' + build_policy_toml({"*/sealed/**": "secret", "*/clear/**": "open"})
        )
        own.run_command("node", "backup", own.home.parent / "backup")
        for partner in partners:
            partner.kill()
        store = own.home.parent / "store"
        store.mkdir()
        (store / "step.py").write_text(STEP)

        def run_step(kind: str, work: str) -> str:
            arguments = (
                store / "step.py",
                own.home,
                store,
                kind,
                options.megabytes,
                options.partitions,
                work,
            )
            return subprocess.run(
                [sys.executable, *map(str, arguments)], check=True, stdout=subprocess.PIPE, text=True
            ).stdout

        for kind in KINDS:
            run_step(kind, "fill")
        for _ in range(options.rounds):
            for kind in KINDS:
                began = time.perf_counter()
                step_s, memory = json.loads(run_step(kind, "copy"))
                measured = {"process": time.perf_counter() - began, "step": step_s, "memory": memory}
                for name, value in measured.items():
                    samples.setdefault(f"{name}_{kind}", []).append(value)
            samples.setdefault("bare", []).append(measure_raw_encryption(store / "clear/result.parquet"))
    medians = {name: statistics.median(values) for name, values in samples.items()}
    metrics = [
        build_metric("process", medians["process_sealed"], "s", medians["process_clear"]),
        build_metric("step", medians["step_sealed"], "s", medians["step_clear"]),
        build_metric("step_and_bare", medians["step_sealed"], "s", medians["step_clear"] + medians["bare"]),
        build_metric("memory", medians["memory_sealed"], "MB", medians["memory_clear"]),
    ]
    if not options.json:
        print(format_metrics(metrics))
    print(
        json.dumps(
            {
                "bench": "sealed",
                "machine": describe_machine(load, options.rounds, samples),
                "figures": metrics,
            }
        )
    )


if __name__ == "__main__":
    main()
