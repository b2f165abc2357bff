"""Verify a pooled proof by docs/spec/proofs.md, without any of the product's code.

Field order, defaults, and nesting are read from the page's tables. The rules under "Valid responses" are not checked.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections import defaultdict
from decimal import ROUND_HALF_EVEN, Context
from fractions import Fraction
from pathlib import Path

from reader import find_covering_claim, verified
from reader_forms import decode, encode, ensure_well_formed
from reader_records import ensure

PAGE = (Path(__file__).parents[2] / "docs/spec/proofs.md").read_text(encoding="utf-8")
MAGIC = b"comity pooled 1\n"
SCHEMA = {
    name: (layout.lower(), [tuple(cell.strip() for cell in row.split("|")[1:4]) for row in rows.splitlines()])
    for name, layout, rows in re.findall(r"### (\w+)\n\n\| (Field|Item) .*\n.*\n((?:\|.*\n)+)", PAGE)
}
"""For each JSON type: `field` for an object or `item` for an array, and each field's name, type, and default."""


def build(type_name, /, **values):
    """Arrange values in the order of their type's table, without those that equal their default."""
    layout, rows = SCHEMA[type_name]
    built = {}
    for row in rows:
        name, kind, default = (cell.strip("`") for cell in row)
        if default and values.get(name, json.loads(default)) == json.loads(default):
            continue
        built[name] = values[name] if name in values else json.loads(kind)
    return built if layout == "field" else list(built.values())


def build_plan(plan):
    nested = {
        "groups": [build("GroupExpression", **group) for group in plan["groups"]],
        "figures": [build("Aggregate", **aggregate) for aggregate in plan["figures"]],
        "parts": [build_plan(part) for part in plan.get("parts", [])],
    }
    return build("QueryPlan", **plan | nested)


def encode_json(value):
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def normalize_value(value, kind):
    if value is not None and kind == "float":
        return repr(float(value) or 0.0)
    if value is not None and kind == "decimal" and Fraction(value) == 0:
        return value.lstrip("-")
    return value


def rank_value(value, kind):
    if value is None:
        return (2,)
    if kind == "float":
        return (1,) if value == "nan" else (0, float(value))
    return 0, Fraction(value) if kind in ("integer", "decimal") else value


def format_total(total):
    text = f"{Context(prec=50, rounding=ROUND_HALF_EVEN).divide(total.numerator, total.denominator):f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


def find_causes(cell):
    if "runs" in cell:
        return {cause for _, count in cell["runs"] for cause in find_causes(count)}
    if "low" in cell:
        is_exact = cell.get("high") is not None and int(cell["high"]) == int(cell["low"])
        return set() if is_exact else {cell.get("cause") or "threshold"}
    return {cell["cause"]} if cell["type"] == "withheld" else set()


def add_bounds(counts):
    highs = [count.get("high") for count in counts]
    low = sum(int(count["low"]) for count in counts)
    return {"low": str(low), "high": None if None in highs else str(sum(map(int, highs)))}


def merge_counts(terms, responses, kind, cells):
    counts = []
    for response, cell in zip(responses, cells, strict=True):
        is_bounded = kind == "persons" or "person" not in terms or response.get("one_row_each")
        withheld = {"low": 0, "high": response["least_group"] - 1 if is_bounded else None}
        counts.append(withheld if cell["type"] == "withheld" else cell)
    return add_bounds(counts)


def merge_bins(cells):
    spans = defaultdict(list)
    for cell in cells:
        first = 0
        for last, count in cell.get("runs", []):
            spans[first, last].append(count)
            first = last + 1
    return [
        build("BinSpan", first=first, last=last, **add_bounds(spans[first, last]))
        for first, last in sorted(spans)
    ]


def compute_squares_between_sites(squares, sums):
    pairs = [
        (Fraction(cell["total"]), int(cell["values"]))
        for square, cell in zip(squares, sums, strict=True)
        if square["type"] == cell["type"] == "sum" and int(cell["values"])
    ]
    if not pairs:
        return 0
    return sum(s**2 / n for s, n in pairs) - sum(s for s, _ in pairs) ** 2 / sum(n for _, n in pairs)


def merge_cells(terms, responses, missing, aggregate, cells_by_aggregate):
    (kind, column), cells, total = aggregate, cells_by_aggregate[aggregate], Fraction()
    if kind == "squares":
        sums = cells_by_aggregate["sum", column]
        if len(responses) > 1:
            cells = [s if s["type"] == "withheld" else cell for cell, s in zip(cells, sums, strict=True)]
        total += compute_squares_between_sites(cells, sums)
    sites = [index for index, cell in enumerate(cells) if cell["type"] != "withheld"]
    causes = sorted([index, cause] for index, cell in enumerate(cells) for cause in find_causes(cell))
    common = {"sites": sites, "causes": causes, "exact": not missing and not causes}
    if kind == "bins":
        return build("PooledBins", **common, spans=merge_bins(cells))
    if kind in ("sum", "squares"):
        total += sum(Fraction(cells[index]["total"]) for index in sites)
        values = sum(int(cells[index]["values"]) for index in sites)
        return build("PooledSum", **common, total=format_total(total), values=str(values))
    bounds = merge_counts(terms, responses, kind, cells)
    return build("PooledCount", **common, low=bounds["low"], high=None if missing else bounds["high"])


def build_absent_cell(response, kind):
    if not response.get("no_others"):
        return build("WithheldCell", cause="threshold")
    if kind in ("sum", "squares"):
        return build("Sum", total="0", values="0")
    return build("Bins", runs=[]) if kind == "bins" else build("Count", low="0", high="0")


def merge_rows(terms, plan, responses, missing):
    kinds = [group["type"] for group in plan["groups"]]
    aggregates = [(aggregate["kind"], aggregate.get("column", "")) for aggregate in plan["figures"]]
    tables = [
        {tuple(map(normalize_value, group, kinds)): cells for group, cells in response["rows"]}
        for response in responses
    ]
    groups = set().union(*tables) if kinds else {()}
    for group in sorted(groups, key=lambda values: list(map(rank_value, values, kinds))):
        rows = [
            table.get(group) or [build_absent_cell(response, kind) for kind, _ in aggregates]
            for table, response in zip(tables, responses, strict=True)
        ]
        cells_by_aggregate = dict(zip(aggregates, zip(*rows, strict=True), strict=True))
        cells = [
            merge_cells(terms, responses, missing, aggregate, cells_by_aggregate) for aggregate in aggregates
        ]
        yield build("PooledRow", group=list(group), cells=cells)


def merge(terms, responses_by_site, missing):
    """Return the result of sections 4 and 5."""
    sites = sorted(responses_by_site)
    responses = [responses_by_site[site] for site in sites]
    plan = build_plan(responses[0]["plan"])
    ensure_well_formed(all(build_plan(response["plan"]) == plan for response in responses))
    parts = [
        {
            site: response | {"plan": part, "rows": response["parts"][index], "no_others": False}
            for site, response in responses_by_site.items()
        }
        for index, part in enumerate(plan.get("parts", []))
    ]
    return build(
        "PooledResult",
        plan=plan,
        sites=sites,
        missing=sorted(set(missing)),
        rows=list(merge_rows(terms, plan, responses, missing)),
        least_groups=[response["least_group"] for response in responses],
        no_others=not missing and all(response.get("no_others") for response in responses),
        parts=[merge(terms, part, missing) for part in parts],
    )


def require(condition):
    ensure(condition, "pooling_wrong")


def require_digest(version, content, salt):
    digest = hashlib.sha256(content).digest()
    if salt:
        digest = hmac.digest(salt, digest, "sha256")
    require(digest == version.body["content"]["digest"])


def find_target(bundle, kind, asset=None):
    records = (bundle.find(target, kind) for target in bundle.targets)
    matches = [record for record in records if record and record.body.get("asset") == asset]
    require(len(matches) == 1)
    return matches[0]


def check_version(bundle, question, member, folder):
    """Apply checks 2 and 3. Return the version, its intent, and the terms."""
    name = f"{question.body['table']}/{bundle.coalition.hex()[:16]}-{question.id.hex()[:16]}"
    version = find_target(bundle, "actuation", f"{member}/{folder}/{name}")
    intent = bundle.records[version.body["intent"]]
    require((version.header["member"], version.header["outcome"]) == (member, "promoted"))
    require(
        (intent.body["code"]["digest"], intent.body["purpose"]) == (question.id, question.body["purpose"])
    )
    epoch = bundle.epochs[bundle.records[version.body["permit"]].body["epoch"]]
    terms = {
        hashlib.sha256(encode(table)).digest(): table
        for record in bundle.records.values()
        if record.header["body"]["digest"] in epoch.body["policies"]
        for table in record.body.get("tables", [])
    }
    require(question.body["terms"] in terms)
    return version, intent, terms[question.body["terms"]]


def check_response(bundle, question, site, file):
    """Apply checks 7 and 8. Return the ID of the answer's version, and the answer."""
    version, intent, terms = check_version(bundle, question, site, "_answers")
    offer = bundle.find(bytes.fromhex(intent.body["code"]["revision"]), "offer")
    requester = question.header["member"]
    require(offer and (offer.header["member"], offer.body["terms"]) == (site, question.body["terms"]))
    require(requester in offer.body.get("askers", [requester]))
    require_digest(version, file["content"], file.get("salt", b""))
    response = json.loads(file["content"])
    require(response["least_group"] >= max(offer.body["least_group"], terms["least_group"]))
    return version.id, response


def verify_proof(data, roots):
    """Return the result that a proof supports, or raise `Bad`."""
    ensure_well_formed(data.startswith(MAGIC))
    proof = decode(data.removeprefix(MAGIC))
    bundle = verified(proof["bundle"], roots["coalition"], roots["epoch_number"], roots["epoch"])
    question = find_target(bundle, "question")
    requester = question.header["member"]
    queried_sites = set(question.body["sites"])
    version, intent, terms = check_version(bundle, question, requester, "_pooled")
    require(
        intent.body["credential"] == question.body["credential"]
        and requester in terms.get("askers", [requester])
    )

    missing = set(proof.get("missing", []))
    absent = queried_sites - proof["answers"].keys()
    require(proof["answers"].keys() <= queried_sites)
    require(missing == absent if question.body.get("fixed_sites") else missing <= absent)

    inputs = set()
    responses = {}
    for site, file in proof["answers"].items():
        version_id, responses[site] = check_response(bundle, question, site, file)
        inputs.add(version_id)
    claim = find_covering_claim(version, bundle.records[version.body["permit"]], intent)
    group = intent.body["classes"][claim["index"]]
    permitted = {record for part in (group, *group["items"]) for record in part.get("inputs", [])}
    require(inputs == set(version.body.get("inputs", [])) == permitted)

    require_digest(version, encode_json(merge(terms, responses, missing)), proof["salt"])
    return merge(terms, responses, absent)
