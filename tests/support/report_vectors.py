"""Writes tests/vectors/reports-N for a new form of reports. The vectors of a released form are never written again."""

import json
import shutil
import sys
import time
from hashlib import sha256
from pathlib import Path

import msgspec
import trio
from structlog.testing import capture_logs

from audited import month, rows_of, sign_again, signed_again
from comity.attestation.bundles.roots import compute_roots_fingerprint, parse_roots
from comity.node.audit.statement import CURRENT_FORMAT
from comity.node.audit.wording import load_wording
from command_line import comity
from houses import short_folder
from stopped_clinic import OUTSIDE, REFUSAL, UNSIGN
from studies import eventually
from two_days import two_days

ROOT = Path(__file__).parents[2]
VECTORS = ROOT / "tests/vectors"
OF_FORMS = {5: VECTORS / "reports", 6: VECTORS / "reports-6", 7: VECTORS / "reports-7"}


def list_phrases(form: int) -> list[str]:
    """Return every frozen phrase of a format, each prefixed with its section and name."""
    sections = load_wording(form).sections
    return [f"{section} {name}: {text}" for section in sections for name, text in sections[section].items()]


def hash_file(name: str) -> str:
    return sha256((ROOT / "node/audit" / name).read_bytes()).hexdigest()


def list_wording(form: int) -> list[str]:
    """Return the contents of `wording.json` for format 7 or later."""
    digests = [f"{name} {hash_file(name)}" for name in ("page.css", f"frozen/templates_{form}.toml")]
    return sorted([*list_phrases(form), *digests])


def result_of(folder, vector):
    """The facts that every verifier has to find."""
    words = ["--after", folder / vector["after"]] if "after" in vector else []
    words += ["--witness", vector["witness"]] if "witness" in vector else []
    run = comity(
        "verify",
        folder / vector["report"],
        "--fingerprint",
        vector["fingerprint"],
        *words,
        "--json",
        status=None,
    )
    if run.status:
        return {"status": run.status}
    headline = {name: value for name, value in run.json["headline"].items() if name != "reasons"}
    facts = {name: run.json[name] for name in ("form", "totals", "rows_unproved", "continues")}
    return {"status": 0, **facts, **headline, "unwitnessed": run.json["log"]["unwitnessed"]}


def _of_two_days(place):
    with two_days(place, versions=3) as days:
        node, short = days.clinic, days.short

        def edited(*edit, with_page=True):
            return sign_again(signed_again(short, node, *edit), node, with_page=with_page)

        yield "earlier", "the first day", days.earlier, {}
        yield "short", "the second day", short, {"after": "earlier.zip"}
        yield "whole", "the second day, with all ids", days.whole, {"after": "earlier.zip"}
        yield "short", "compared with a report that it does not name", short, {"after": "short.zip"}
        yield (
            "page",
            "a sentence of the page",
            edited("report.html", "was refused", "was welcome", with_page=False),
            {},
        )
        yield (
            "table",
            "a cell of the CSV",
            edited("decisions.csv", '"refuse"', '"execute"', with_page=False),
            {},
        )
        yield "row", "an outcome in all files", edited("decisions.jsonl", '"refuse"', '"execute"'), {}
        (row,) = (row for row in rows_of(short) if row["outcome"] == "refuse")
        unproved = load_wording(CURRENT_FORMAT)("own.unproved")
        line, lie = (
            msgspec.json.encode(row | more).decode() + "\n"
            for more in ({}, {"outcome": "execute", "bundle": "", "own_word": unproved})
        )
        yield "hidden", "a refusal is left out of all files", edited("decisions.jsonl", line, ""), {}
        yield "unproved", "a false row names no bundle", edited("decisions.jsonl", line, lie), {}
        (rules,) = short.glob("policies/*.cedar")
        yield "policy", "a rule", edited(f"policies/{rules.name}", "forbid", "permit"), {}
        ((subtree, *_),) = json.loads((short / "statement.json").read_text())["log"]["subtrees"].values()
        yield "subtree", "the root of a subtree", edited("statement.json", subtree[2], "0" * 64), {}
        yield (
            "form",
            "the statement claims the form before",
            signed_again(
                days.whole, node, "statement.json", f'"v": {CURRENT_FORMAT}', f'"v": {CURRENT_FORMAT - 1}'
            ),
            {},
        )
        period = ("--since", days.since)
        stopped = int(time.time())
        eventually(lambda: int(time.time()) > stopped)
        yield "stale", "the period ends after the last cosignature", node.audit(*period)[0], {}
        yield (
            "deleted",
            "the store lacks a refusal",
            node.copy(place, f"DELETE FROM records WHERE {REFUSAL}").audit(*period, status=1)[0],
            {},
        )
        alone = node.copy(place, UNSIGN)
        comity("observe", "start", "plain/b", "--home", alone.home.path)
        alone.run()
        alone.cosigned(int(time.time()) + 20)
        outside = alone.audit(*period)[0]
        yield "outside", "audit mode, and only an outside key has cosigned", outside, {}
        yield "outside", "the reader names that key", outside, {"witness": str(OUTSIDE)}


def _of_month(place):
    async def work():
        async with month(place) as m:
            return (await m.audit("--names", "--template", "gdpr-30"))[0], (
                await m.audit("--outcome", "refuse")
            )[0]

    every, refusals = trio.run(work)
    yield "month", "many outcomes, with names and a template", every, {}
    yield "filter", "only refusals", refusals, {}
    (refusals / "decisions.csv").write_bytes(b"")
    yield "unsigned", "a file is changed without a new signature", refusals, {}


def write(out):
    out.mkdir()
    vectors = []
    for reports in (_of_two_days, _of_month):
        with short_folder() as place, capture_logs():
            for name, change, folder, options in reports(place):
                shutil.make_archive(str(out / name), "zip", folder)
                pin = compute_roots_fingerprint(parse_roots((folder / "roots.toml").read_bytes())).hex()
                vector = {"report": f"{name}.zip", "about": change, "fingerprint": pin, **options}
                vectors.append(vector | {"result": result_of(out, vector)})
    for name, value in (("expected", vectors), ("wording", list_wording(CURRENT_FORMAT))):
        (out / f"{name}.json").write_text(json.dumps(value, indent=1) + "\n")


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
