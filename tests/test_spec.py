"""Tests that the documentation matches the code: reason codes, section references, limits, and examples.

This module covers only what could silently drift apart. The encodings and rules that a page specifies are tested with
the code that implements them, and links are checked in `tests/test_code_conventions.py`.
"""

from __future__ import annotations

import ast
import re
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path

import pytest
import typer.main

from comity.attestation.bundles.roots import compute_roots_fingerprint, parse_roots
from comity.attestation.evaluation.weighting import combine_weights
from comity.attestation.state_machines.record_set import RecordSet
from comity.gossip import framing
from comity.node.cli.app import app
from comity.protocol import limits
from comity.protocol.bodies.execution import Intent, Permit
from comity.protocol.exchange.frames import FeedFrame, encode_frame
from comity.protocol.exchange.notices import GossipNotice, PartitionHead, decode_notice, encode_notice
from comity.protocol.serialization.kinds import KINDS
from lineage_scenarios import PooledScenario
from memory_coalition import INSTITUTE, NORTH

ROOT = Path(__file__).resolve().parents[1]
SPEC = ROOT / "docs" / "spec"
PACKAGES = ("protocol", "attestation", "gossip", "libraries", "node", "steps", "dagster_bridge")

# One worker reads the code for all of these tests.
pytestmark = pytest.mark.xdist_group("spec")

Codes = dict[str, set[str]]
"""The heading in causes.md, to the codes under it."""


# Codes in the code

CAUSES = "Causes"
NEEDS = "Needs"
DECLINES = "Declines"
PROBLEMS = "Problems between nodes"
FAULTS = "Faults of the policy engine"
VERIFICATION = "Verification"
NODE = "The local node"
BRIDGE = "The bridge"

# Who is called with a code: as which positional argument, or under `code` or `reason`, and of which family it is.
CALLS: Mapping[str, tuple[int, str]] = {
    "refuse": (0, CAUSES),
    "defer": (0, CAUSES),
    "Cause": (0, CAUSES),
    "Need": (0, NEEDS),
    "SendDecline": (1, DECLINES),
    "VoterAbstained": (2, DECLINES),
    "DeclineFrame": (0, DECLINES),
    "EvaluationFault": (0, DECLINES),
    "ProblemFrame": (0, PROBLEMS),
    "PolicyFault": (0, FAULTS),
    "EngineError": (0, FAULTS),
    "VerificationError": (0, VERIFICATION),
    "RequestRefusedError": (0, NODE),
    "AmbiguousCoalitionError": (0, NODE),
    "ErrorResponse": (0, NODE),
    "CodedReason": (0, NODE),
    "_build_rejection": (0, NODE),
    "build_reason": (0, NODE),
    "build_unwritable_error": (0, BRIDGE),
    "build_hold_decision": (0, BRIDGE),
    "JobResult": (0, BRIDGE),
    "StatementError": (0, BRIDGE),
}
# Functions that answer with a code, or with a code and a sentence.
RETURNS: Mapping[str, str] = {"find_epoch_problem": VERIFICATION}


def iter_strings(expression: ast.expr | None, scope: ast.AST) -> Iterator[str]:
    """Return the texts that an expression can be, as far as it says so itself or by a name given in the scope."""
    match expression:
        case ast.Constant(value=str(text)) if text:
            yield text
        case ast.IfExp(body=body, orelse=orelse):
            yield from iter_strings(body, scope)
            yield from iter_strings(orelse, scope)
        case ast.Name():
            value = find_assigned_value(expression, scope)
            yield from () if isinstance(value, ast.Name) else iter_strings(value, scope)
        case _:
            return


def find_assigned_value(name: ast.Name, scope: ast.AST) -> ast.expr | None:
    """Return what the name was given last before it is used."""
    assignments: dict[int, ast.expr] = {}
    for node in ast.walk(scope):
        targets = node.targets if isinstance(node, ast.Assign) else [getattr(node, "target", None)]
        value: ast.expr | None = getattr(node, "value", None)
        if not isinstance(node, ast.Assign | ast.AnnAssign) or value is None or node.lineno >= name.lineno:
            continue
        if any(isinstance(target, ast.Name) and target.id == name.id for target in targets):
            assignments[node.lineno] = value
    return assignments[max(assignments)] if assignments else None


def list_scopes(tree: ast.Module) -> list[tuple[ast.AST, ast.AST]]:
    """Return every node with the function that it stands in, or the module."""
    scoped_nodes: list[tuple[ast.AST, ast.AST]] = [(tree, tree)]
    for node, scope in scoped_nodes:
        scoped_nodes += [
            (child, child if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef) else scope)
            for child in ast.iter_child_nodes(node)
        ]
    return scoped_nodes


@cache
def list_code_nodes() -> list[tuple[str, ast.AST, ast.AST]]:
    """Return each node that may name a code, with its room and its function. The code is read once for all tests."""
    return [
        (package, node, scope)
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
        for node, scope in list_scopes(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call | ast.Return | ast.Assign | ast.AnnAssign | ast.Dict)
    ]


def get_family(family: str, package: str) -> str:
    """Return the family of a call: what the bridge says in a term of the API is its own."""
    return BRIDGE if package in ("steps", "dagster_bridge") and family == NODE else family


def iter_call_codes(call: ast.Call, scope: ast.AST) -> Iterator[tuple[str, str]]:
    name = call.func.id if isinstance(call.func, ast.Name) else getattr(call.func, "attr", "")
    if name == "setdefault" and ast.unparse(call.func).endswith(".declined.setdefault"):
        yield from ((DECLINES, code) for code in iter_strings(call.args[1], scope))
    if name not in CALLS:
        return
    position, family = CALLS[name]
    argument = call.args[position] if position < len(call.args) else None
    for keyword in call.keywords:
        # `reason` is a parameter of some causes.
        if keyword.arg == "code" or (keyword.arg == "reason" and family not in (CAUSES, NEEDS)):
            argument = keyword.value
    yield from ((family, code) for code in iter_strings(argument, scope))


def iter_node_codes(node: ast.AST, scope: ast.AST, package: str) -> Iterator[tuple[str, str]]:
    match node:
        case ast.Call():
            for family, code in iter_call_codes(node, scope):
                yield get_family(family, package), code
        case ast.Return(value=ast.Tuple(elts=[ast.Constant(value=str(code)), *_])):
            returned = RETURNS.get(getattr(scope, "name", ""))
            if returned is not None:
                yield returned, code
        case ast.Assign(targets=[ast.Name(id="default_code")], value=value):
            # The client has this code for an answer that names none.
            yield from ((get_family(NODE, package), code) for code in iter_strings(value, scope))
        case ast.AnnAssign(
            target=ast.Name(id="_EXPIRED_PERMIT_CODES" | "_LAPSED_PERMIT_CAUSES"), value=ast.Tuple(elts=codes)
        ):
            # The bridge repeats these codes of the node, if a new decision differs.
            yield from ((BRIDGE, code) for expression in codes for code in iter_strings(expression, scope))
        case ast.Dict(keys=keys, values=values) if package in ("steps", "dagster_bridge"):
            for key, value in zip(keys, values, strict=True):
                if isinstance(key, ast.Constant) and key.value == "code":
                    yield from ((BRIDGE, code) for code in iter_strings(value, scope))
        case _:
            pass


def list_outcome_codes() -> set[str]:
    """Return the causes that `adverse` builds from a kind and its outcome, for kinds that can be held."""
    return {f"{kind.name}_{outcome}" for kind in KINDS.values() for outcome in kind.adverse_outcomes}


@cache
def collect_source_codes() -> Codes:
    codes: Codes = defaultdict(set)
    for package, node, scope in list_code_nodes():
        for family, code in iter_node_codes(node, scope, package):
            codes[family].add(code)
    codes[CAUSES] |= list_outcome_codes()
    # Only rules name these needs.
    codes[NEEDS] |= {"fresh", "code_review", "voucher"}
    # The bridge gives these codes of the node, too: if a lake table changes while it is loaded, or a kept file is gone.
    codes[BRIDGE] -= {"content_changed", "copy_outdated"}
    # And it refuses to seal for the same reasons as the node.
    codes[BRIDGE] -= {"key_refused", "sealing_unready", "store_not_sealing"}
    # A site's runner refuses in its node's words, and the node shows answers without a runner.
    codes[BRIDGE] -= {"not_permitted", "offer_refused", "question_refused", "way_not_possible"}
    # An export job makes the node's checks of a recipient early, and audit mode predicts a vote's cause.
    codes[BRIDGE] -= {"destination_not_allowed", "recipient_inactive", "observation_failed"}
    # An export job reports these causes of a failed attempt as plain strings.
    codes[BRIDGE] |= {"export_failed", "export_interrupted"}
    codes[NODE] -= {"data_unreadable"}
    return dict(codes)


def get_call_parameters(call: ast.Call, scope: ast.AST) -> set[str] | None:
    """Return the names of the parameters that a call gives to its code; None where it does not show them."""
    name = getattr(call.func, "id", "")
    if name in ("refuse", "defer"):
        keyword_names = {keyword.arg for keyword in call.keywords}
        return None if None in keyword_names else {str(name) for name in keyword_names}
    parameters = next((keyword.value for keyword in call.keywords if keyword.arg == "parameters"), None)
    if parameters is None:
        return set()
    if isinstance(parameters, ast.Name):
        parameters = find_assigned_value(parameters, scope)
    if not isinstance(parameters, ast.Dict) or not all(
        isinstance(key, ast.Constant) for key in parameters.keys
    ):
        return None
    return {str(key.value) for key in parameters.keys if isinstance(key, ast.Constant)}


@cache
def collect_source_parameters() -> dict[tuple[str, str], list[set[str] | None]]:
    """Return for every cause and need the parameters of each call that makes it."""
    parameters: dict[tuple[str, str], list[set[str] | None]] = defaultdict(list)
    for _, node, scope in list_code_nodes():
        if isinstance(node, ast.Call):
            for family, code in iter_call_codes(node, scope):
                if family in (CAUSES, NEEDS):
                    parameters[family, code].append(get_call_parameters(node, scope))
    return dict(parameters)


# Codes in the page


def read_documented_codes(text: str) -> Codes:
    """Return the codes in the first column of the tables under each heading of the second level."""
    codes_by_family: Codes = {}
    for section in re.split(r"^## ", text, flags=re.MULTILINE)[1:]:
        heading = re.sub(r"^[0-9]+\. ", "", section.partition("\n")[0]).strip()
        codes = set(re.findall(r"^\| `([a-z][a-z0-9_]*)`", section, re.MULTILINE))
        if codes:
            codes_by_family[heading] = codes
    return codes_by_family


@pytest.mark.slow
def test_source_calls_every_scanned_function() -> None:
    """A renamed function would otherwise drop out of the scan unnoticed."""
    calls = (node.func for _, node, _ in list_code_nodes() if isinstance(node, ast.Call))
    called_names = {func.id if isinstance(func, ast.Name) else getattr(func, "attr", "") for func in calls}
    assert sorted((CALLS.keys() | RETURNS.keys()) - called_names) == []


@pytest.mark.slow
def test_source_uses_reason_codes_from_every_family() -> None:
    assert {family for _, family in CALLS.values()} == set(collect_source_codes())


@pytest.mark.slow
@pytest.mark.parametrize("family", sorted({family for _, family in CALLS.values()}))
def test_reason_codes_in_source_match_spec(family: str) -> None:
    page = read_documented_codes((SPEC / "causes.md").read_text(encoding="utf-8"))
    code = collect_source_codes()
    assert sorted(code[family] - page.get(family, set())) == [], "used, and not in docs/spec/causes.md"
    assert sorted(page.get(family, set()) - code[family]) == [], "in docs/spec/causes.md, and not used"


@pytest.mark.slow
@pytest.mark.parametrize("family", [CAUSES, NEEDS])
def test_reason_code_parameters_in_source_match_spec(family: str) -> None:
    """`name` where every call gives it, (`name`) where some do."""
    section = (
        (SPEC / "causes.md")
        .read_text(encoding="utf-8")
        .partition(f"\n## {family}\n")[2]
        .partition("\n## ")[0]
    )
    parameters = collect_source_parameters()
    problems: list[str] = []
    for code, cell in re.findall(r"^\| `([a-z_]+)` \|([^|]*)\|", section, re.MULTILINE):
        calls = parameters.get((family, code), [])
        known_parameters = [names for names in calls if names is not None]
        if not known_parameters or len(known_parameters) < len(calls):
            continue
        optional_names = set(re.findall(r"\(`([a-z_]+)`\)", cell))
        required_names = set(re.findall(r"`([a-z_]+)`", cell)) - optional_names
        if required_names != set.intersection(
            *known_parameters
        ) or required_names | optional_names != set.union(*known_parameters):
            problems.append(f"{code}: the code gives {[sorted(names) for names in known_parameters]}")
    assert problems == []


@pytest.mark.slow
def test_spec_tables_have_no_duplicate_reason_codes() -> None:
    text = (SPEC / "causes.md").read_text(encoding="utf-8")
    for section in re.split(r"^## ", text, flags=re.MULTILINE)[1:]:
        codes = re.findall(r"^\| `([a-z][a-z0-9_]*)`", section, re.MULTILINE)
        assert sorted(set(codes)) == sorted(codes)


def test_approval_not_counted_reasons_are_documented() -> None:
    """The values of `reason` in `approval_not_counted` are stable too."""
    tree = ast.parse((ROOT / "attestation/evaluation/approvals.py").read_text(encoding="utf-8"))
    function = next(
        n for n in ast.walk(tree) if isinstance(n, ast.FunctionDef) and n.name == "_validate_approval"
    )
    reasons = {
        n.value.value
        for n in ast.walk(function)
        if isinstance(n, ast.Return) and isinstance(n.value, ast.Constant)
    }
    assert reasons
    page = (SPEC / "decision.md").read_text(encoding="utf-8")
    assert [reason for reason in sorted(map(str, reasons)) if f"| `{reason}` |" not in page] == []


def test_input_struck_reasons_are_documented() -> None:
    """The values of `reason` in `input_struck`."""
    tree = ast.parse((ROOT / "attestation/evaluation/adverse.py").read_text(encoding="utf-8"))
    reasons = {
        text
        for node in ast.walk(tree)
        if isinstance(node, ast.Assign) and "voided[" in ast.unparse(node.targets[0])
        for text in iter_strings(node.value, tree)
    }
    reasons |= {
        text
        for node in ast.walk(tree)
        if isinstance(node, ast.For) and isinstance(node.iter, ast.Tuple)
        for pair in node.iter.elts
        if isinstance(pair, ast.Tuple)
        for text in iter_strings(pair.elts[-1], tree)
    }
    assert {"revoked", "rivalled"} <= reasons
    page = (SPEC / "decision.md").read_text(encoding="utf-8").partition("### 3.2")[2].partition("### 3.3")[0]
    assert [reason for reason in sorted(reasons) if f"`{reason}`" not in page] == []


# References


REFERENCE = re.compile(
    r"docs/spec/(?P<page>[a-z_]+)\.md"
    r"(?:[\s#]+(?P<word>sections?|steps?)[\s#]+(?P<numbers>[0-9.]+(?:(?:,| and| to)[\s#]+[0-9.]+)*))?"
)


def iter_references(text: str) -> Iterator[tuple[str, str, list[str]]]:
    """Return page, word (`section` or `step`) and numbers of every reference, also over the end of a line."""
    for match in REFERENCE.finditer(text):
        numbers = [number.rstrip(".") for number in re.findall(r"[0-9][0-9.]*", match["numbers"] or "")]
        yield match["page"], (match["word"] or "").rstrip("s"), numbers


def describe_dead_reference(page: str, word: str, numbers: Iterable[str]) -> str | None:
    path = SPEC / f"{page}.md"
    if not path.exists():
        return f"docs/spec/{page}.md does not exist"
    text = path.read_text(encoding="utf-8")
    for number in numbers:
        heading = rf"Step {number}\b" if word == "step" else rf"{re.escape(number)}\.?[ \t]"
        if re.search(rf"^#+ {heading}", text, re.MULTILINE) is None:
            return f"docs/spec/{page}.md has no {word} {number}"
    return None


def list_checked_files() -> list[Path]:
    """All source files, and those of tests but this one, which shows dead references on purpose."""
    folders = (*PACKAGES, "tests", "scripts")
    return [p for folder in folders for p in sorted((ROOT / folder).rglob("*.py")) if p != Path(__file__)]


@pytest.mark.slow
def test_spec_references_in_source_resolve() -> None:
    problems: list[str] = []
    seen = 0
    for path in list_checked_files():
        for reference in iter_references(path.read_text(encoding="utf-8")):
            seen += 1
            problem = describe_dead_reference(*reference)
            if problem is not None:
                problems.append(f"{path.relative_to(ROOT)}: {problem}")
    assert seen
    assert problems == []


LINK = re.compile(
    r"\[[a-z_]+\.md\]\((?P<page>[a-z_]+)\.md\)\s+(?P<word>sections?|steps?)\s+(?P<numbers>[0-9.]+)"
)


@pytest.mark.slow
def test_references_between_pages_resolve() -> None:
    """`[decision.md](decision.md) section 5.4`, also over the end of a line."""
    problems = [
        f"{path.name}: {problem}"
        for path in sorted(SPEC.glob("*.md"))
        for match in LINK.finditer(path.read_text(encoding="utf-8"))
        if (
            problem := describe_dead_reference(
                match["page"], match["word"].rstrip("s"), [match["numbers"].rstrip(".")]
            )
        )
    ]
    assert problems == []


def test_detects_broken_spec_reference() -> None:
    text = "docs/spec/decision.md sections 1, 2 and 99.\n# docs/spec/absent.md\n# docs/spec/judgement.md\n# step 8."
    problems = [describe_dead_reference(*reference) for reference in iter_references(text)]
    assert problems == ["docs/spec/decision.md has no section 99", "docs/spec/absent.md does not exist", None]


# Limits


def list_value_spellings(name: str) -> set[str]:
    """Return the ways in which a page may write a limit."""
    value: int = getattr(limits, name)
    written = {f"{value:,}", str(value)}
    for unit, size in (("KiB", 1_024), ("MiB", 1_048_576), ("days", 86_400)):
        if value % size == 0:
            written.add(f"{value // size} {unit}")
    return written


@pytest.mark.slow
def test_documented_limits_match_source() -> None:
    """A row of a table of limits names one or more limits, and gives a value for each."""
    problems: list[str] = []
    seen = 0
    for path in sorted(SPEC.glob("*.md")):
        for names, values in re.findall(
            r"^\| ((?:`[A-Z_]+`(?:, )?)+) \| ([^|]+) \|", path.read_text("utf-8"), re.MULTILINE
        ):
            listed = [name.strip("`") for name in names.split(", ")]
            documented_values = (
                re.split(r"[,;] (?=[0-9])", values.strip()) if len(listed) > 1 else [values.strip()]
            )
            for name, value in zip(listed, documented_values, strict=False):
                if hasattr(limits, name):
                    seen += 1
                    if value not in list_value_spellings(name):
                        problems.append(f"{path.name}: {name} is {getattr(limits, name)}, not {value}")
    assert seen
    assert problems == []


# tests/threats.toml and ARCHITECTURE.md


@pytest.mark.slow
def test_every_threat_references_existing_tests() -> None:
    groups = tomllib.loads((ROOT / "tests/threats.toml").read_text(encoding="utf-8"))
    threats = [threat for group in groups.values() for threat in group]
    assert [threat["threat"] for threat in threats if not (threat["holds"] and threat["tests"])] == []
    threat_tests = {name for threat in threats for name in threat["tests"]}
    existing_tests = {
        name
        for path in (ROOT / "tests").rglob("test_*.py")
        for name in re.findall(
            r"^ *(?:async )?def (test_\w+)\(", path.read_text(encoding="utf-8"), re.MULTILINE
        )
    }
    assert threat_tests
    assert sorted(threat_tests - existing_tests) == []


def test_paths_and_functions_in_architecture_doc_exist() -> None:
    """Each file and folder of the map exists. A row of the stages names functions and the files that hold them."""
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    paths = set(re.findall(r"`((?:[a-z_]+/)+(?:\w+\.\w+)?)`", text))
    assert paths
    assert [path for path in sorted(paths) if not (ROOT / path).exists()] == []
    stages = text.partition("## The stages")[2].partition("\n## ")[0]
    for row in re.findall(r"^\| (?!from|---)(.+) \|$", stages, re.MULTILINE):
        cells = row.split(" | ")
        sources = "".join(
            (ROOT / path).read_text(encoding="utf-8") for path in re.findall(r"`([a-z_/]+\.py)`", cells[3])
        )
        for name in re.findall(r"`([A-Za-z_.]+)`", cells[2]):
            assert re.search(rf"def {name.rpartition('.')[2]}\(", sources), f"{name} is not in {cells[3]}"


# Examples


def test_example_frames_match_wire_encoding() -> None:
    page = (SPEC / "peer.md").read_text(encoding="utf-8").partition("## Example")[2].partition("\n## ")[0]
    lines = re.findall(r"^ {4,}([0-9a-f]{2}(?: [0-9a-f]{2})*)(?= {2}|$)", page, re.MULTILINE)
    feed, *request, failure = [bytes.fromhex(line) for line in lines]
    assert encode_frame(FeedFrame()) == feed
    assert framing.encode_frame(framing.Frame(framing.FrameKind.REQUEST, 7, feed)) == b"".join(request)
    assert framing.encode_frame(framing.Frame(framing.FrameKind.FAILURE, 7, b"busy")) == failure


def test_example_notice_matches_gossip_encoding() -> None:
    page = (SPEC / "peer.md").read_text(encoding="utf-8").partition("A notice with")[2].partition("\n## ")[0]
    written = bytes.fromhex("".join(re.findall(r"^ {4}([0-9a-f ]+)$", page, re.MULTILINE)))
    head = PartitionHead("clinic-north.example/released", 3, b"\x22" * 32)
    notice = GossipNotice(bytes(32), (b"\x11" * 32,), (head,))
    assert encode_notice(notice) == written
    assert decode_notice(written) == notice


def test_example_roots_match_documented_fingerprint() -> None:
    page = (SPEC / "bundle.md").read_text(encoding="utf-8")
    written = re.search(r"^    name = .+?\n\n", page, re.MULTILINE | re.DOTALL)
    assert written is not None
    roots = parse_roots(re.sub(r"^    ", "", written[0], flags=re.MULTILINE))
    assert f"`{compute_roots_fingerprint(roots).hex()}`" in page


def test_example_decision_and_bundle_match_pooled_scenario() -> None:
    """Ids, numbers and sizes of the examples; what a decision says is told by other tests."""
    scenario = PooledScenario.build()
    bundle = scenario.export_lineage_bundle()
    page = (SPEC / "bundle.md").read_text(encoding="utf-8").partition("## Example")[2].partition("\n## ")[0]
    assert f"{len(bundle.records)} records, {len(bundle.to_bytes()):,} bytes" in page
    assert f"targets: [{bundle.targets[0].hex()[:8]}...]" in page
    counted = Counter(record.header.kind for record in bundle.records)
    listed = re.search(r"records: \[(.+?), by their ids", page, re.DOTALL)
    assert listed is not None
    documented_counts: dict[str, int] = {}
    for number, name in re.findall(r"([0-9]+) ([a-z ]+?)(?:,|$)", " ".join(listed[1].split())):
        kind = str(name).replace(" ", "_")
        documented_counts[kind if kind in counted else kind.removesuffix("s")] = int(number)
    assert documented_counts == counted

    record_set = scenario.memory_coalition[INSTITUTE].record_set
    verified = [
        record for record in (record_set.get(record.id) for record in bundle.records) if record is not None
    ]
    permit = next(
        record.body
        for record in verified
        if isinstance(record.body, Permit)
        and [group.asset for group in _get_intent(record_set, record.body).classes] == [f"{NORTH}/released"]
    )
    vote_request = record_set.get(permit.ask)
    assert vote_request is not None
    page = (SPEC / "decision.md").read_text(encoding="utf-8").partition("## Example")[2].partition("\n## ")[0]
    assert f"relied: [{', '.join(record_id.hex()[:8] for record_id in vote_request.body.relied)}]" in page
    id_prefixes = re.findall(r"\b(?:intent|ask): ([0-9a-f]{8})", page)
    assert set(id_prefixes) == {permit.intent.hex()[:8], permit.ask.hex()[:8]}
    assert f"votes: [{', '.join(vote.hex()[:8] for vote in permit.votes)}]" in page
    assert {int(text) for text in re.findall(r"expires: ([0-9]+)", page)} == {permit.expires}


def _get_intent(record_set: RecordSet, permit: Permit) -> Intent:
    record = record_set.get(permit.intent)
    assert record is not None
    assert isinstance(record.body, Intent)
    return record.body


def test_example_weight_matches_computed_weight() -> None:
    page = (SPEC / "weighting.md").read_text(encoding="utf-8")
    weights = re.search(r"weights, ascending +([0-9, ]+)$", page, re.MULTILINE)
    total = re.search(r"weight +1000000 - [0-9]+ = ([0-9]+)$", page, re.MULTILINE)
    assert weights is not None
    assert total is not None
    assert combine_weights([int(weight) for weight in weights[1].split(", ")]) == int(total[1])


# Commands


def iter_commands(command: object, name: str) -> Iterator[str]:
    yield name
    for inner_name, inner in getattr(command, "commands", {}).items():
        yield from iter_commands(inner, f"{name} {inner_name}")


def test_commands_suggested_for_causes_exist() -> None:
    text = (SPEC / "causes.md").read_text(encoding="utf-8")
    documented_commands = set(re.findall(r"`(comity [a-z-]+(?: [a-z-]+)?)`", text))
    assert documented_commands
    assert sorted(documented_commands - set(iter_commands(typer.main.get_command(app), "comity"))) == []
