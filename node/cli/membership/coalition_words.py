"""Prints a coalition file for `comity coalition show` and `sign`: members, signatures, rules, a draft's changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from comity.node.cli.terminal.output import Console, table
from comity.node.cli.terminal.words import counted, when
from comity.node.messages.escaping import named
from comity.protocol.limits import LEASE_S

if TYPE_CHECKING:
    from comity.node.signing.hand import Hand
    from comity.protocol.writing.envelope import SignedRecord

ENGINE_DIGITS: Final = 16
RULE_WARNINGS_MAX: Final = 3
"""Warnings about rules that a member reads before it signs a draft."""
_NO_NODE: Final[Mapping[str, Any]] = {"node": "-", "certified": False, "addresses": ()}
_MARKS: Final[Mapping[str, str]] = {"added": "+", "removed": "-", "changed": "~"}
_WORDS: Final[Mapping[str, str]] = {
    "observation_weight": "weight of another member's observation",
    "weight_min": "minimum weight",
    "ballots": "signatures that a change needs",
    "class": "class of authority",
    "closed": "closed data classes",
    "column_classes": "classes of columns in all assets",
    "releases": "copies for members",
    "rules": "text of the rules",
    "sealed": "sealed data classes",
    "table": "terms of the table",
}


def say_standing(out: Console, standing: Any) -> None:
    """Print the members of a coalition, and who has signed."""
    number = standing["draft"] if standing["draft"] is not None else standing["epoch"]
    out.print(
        f"Coalition {standing['name']}: epoch {number}, {standing['state']}. {standing['tolerance'].capitalize()}."
    )
    table(
        out,
        ("MEMBER", "SIGNED", "NODE", "CERTIFIED", "ADDRESSES"),
        (
            (
                member["member"],
                "yes" if member["signed"] else "no",
                node["node"].rsplit("/", 1)[-1],
                "yes" if node["certified"] else "no",
                " ".join(node["addresses"]) or "-",
            )
            for member in standing["members"]
            for node in member["nodes"] or (_NO_NODE,)
        ),
        "No members yet.",
    )
    out.print(f"Policies: {', '.join(standing['policies']) or 'none'}. Drafted {when(standing['started'])}.")
    if standing["unsigned"]:
        out.print(f"Waits for the signature of {_signers_awaited(standing)}: comity coalition sign FILE")
    elif standing["ballot"]:
        out.print("Enough members have signed it. Once it is proposed, the nodes choose it by themselves.")
    # A member that has not signed yet certifies its node when it signs.
    alone = [
        node["node"]
        for member in standing["members"]
        for node in member["nodes"]
        if member["signed"] and not node["certified"]
    ]
    if alone:
        out.print(f"No certificate yet for {', '.join(alone)}: its organization signs the file again.")
    if standing["missing"]:
        out.print(f"The file lacks {', '.join(standing['missing'])}.")
    if standing["complete"] and len(standing["members"]) > 1:
        out.print("It is complete: everyone can join with it (comity coalition join FILE).")
    elif standing["complete"]:
        out.print("It is complete.")
    if standing["fingerprint"] and standing["state"] == "founded":
        out.print(f"Fingerprint of its roots, to compare through another channel: {standing['fingerprint']}")


def _signers_awaited(standing: Any) -> str:
    """Return the members that still have to sign a draft, in words. With ballots, a part of the others is enough."""
    own = standing["own_missing"]
    others = [member for member in standing["unsigned"] if member not in own]
    if not standing["ballot"] or not others:
        return ", ".join(standing["unsigned"])
    wanted = f"enough of {', '.join(others)} ({standing['needed']} members have to sign)"
    return f"{', '.join(own)}, and of {wanted}" if own else wanted


def say_warnings(out: Console, warnings: Sequence[Any], most: int | None = None) -> None:
    """Print warnings about entries that are allowed and perhaps not intended: all, or the first ones."""
    for warning in warnings[:most]:
        place = f":{warning['line']}:{warning['column']}" if warning["line"] else ""
        hint = f" ({warning['hint']})" if warning["hint"] else ""
        out.print(f"{warning['file']}{place}: warning: {warning['message']} [{warning['code']}]{hint}")
    if most is not None and len(warnings) > most:
        out.print(f"{counted(len(warnings) - most, 'more warning')}: comity coalition show FILE --json")


def say_drafted(console: Console, hand: Hand, value: Any) -> None:
    """Print the state of a new draft, and who has to sign it."""
    say_warnings(console, value["warnings"])
    say_standing(console, value)
    say_next(console, hand, value)


def say_next(console: Console, hand: Hand, value: Any) -> None:
    """Print the next step after an epoch was drafted."""
    if value["ballot"]:
        if value["own_missing"]:
            console.print(f"First send {value['file']} to {', '.join(value['own_missing'])}. Each signs it")
            console.print("(`comity coalition sign`) and sends it back.")
        console.print(f"Next: comity coalition propose {value['file']} --home {hand.home.word}")
        console.print("The nodes pass it on. They choose it when enough members have signed it.")
        return
    if not value["unsigned"]:
        # In a coalition of one, nobody else has to see the draft.
        console.print(f"Next: comity coalition join {value['file']} --home {hand.home.word}")
        return
    console.print(f"Next: send {value['file']} to {', '.join(value['unsigned'])}. Each member looks at it")
    console.print(
        "(`comity coalition show FILE`), signs it (`comity coalition sign FILE`) and sends it back."
    )
    if value["epoch"] is not None:
        console.print(f"Or let the nodes pass it on: comity coalition propose {value['file']}")


# Rules and classification


def say_governance(out: Console, governance: Any, *, full: bool = False) -> None:
    """Print the rules by which an epoch decides. `full` adds their text."""
    out.print(f"Rules of epoch {governance['epoch']}")
    members, faults = counted(governance["n"], "member"), counted(governance["f"], "fault")
    out.print(f"  {members}, {faults} tolerated, a quorum is {governance['quorum']}")
    signers = "a quorum of the members" if governance["ballots"] else "all members"
    out.print(f"  A change takes the signatures of {signers}")
    out.print(f"  Publishers of reference values: {', '.join(governance['publishers']) or 'none'}")
    out.print(f"  Engines: {', '.join(engine[:ENGINE_DIGITS] for engine in governance['engines'])}")
    if not governance["engine_accepted"]:
        out.print("    This version of Comity judges by another engine: the votes of its node do not count.")
    for missing in governance["missing"]:
        out.print(f"  The file lacks {missing}, so it cannot be shown.")
    table(
        out,
        ("  CLASS OF AUTHORITY", "WEIGHT (ppm)", "WITHIN", "ISSUED BY"),
        (
            (f"  {c['name']}", c["weight"], c["within"] or "-", ", ".join(c["issuers"]) or "all members")
            for c in governance["classes"]
        ),
        "  No classes of authority.",
    )
    for policy in governance["policies"]:
        _say_policy(out, policy, full=full)


def _say_policy(out: Console, policy: Any, *, full: bool) -> None:
    out.print("")
    observers = f"; observers {', '.join(policy['observers'])}" if policy["observers"] else ""
    out.print(
        f"Policy {policy['name']}: an intent needs a weight of at least {policy['weight_min']} ppm; each other member"
        f" that endorses it adds {policy['observation_weight']} ppm{observers}"
    )
    table(
        out,
        ("  RULE", "MODE", "ON", "REASON", "ASKS FOR"),
        (
            (
                f"  {rule['id']}",
                rule["mode"],
                ", ".join(rule["actions"]),
                rule["reason"] or ("always" if rule["always"] else "-"),
                "; ".join((*rule["needs"], *rule["obliges"])) or "-",
            )
            for rule in policy["rules"]
        ),
        "  No rules: everything is refused.",
    )
    for rule in policy["rules"]:
        if rule["sentence"]:
            out.print(f"  {rule['id']} says to people: {rule['sentence']}")
    for problem in policy["problems"]:
        out.print(f"  Does not compile: {problem}")
    table(
        out,
        ("  ASSETS", "DATA CLASS", "ROWS BY", "COLUMNS"),
        ((f"  {a['pattern']}", a["data_class"], a["rows_by"] or "-", _columns(a)) for a in policy["assets"]),
        "  No assets: it governs nothing.",
    )
    table(
        out,
        ("  PURPOSE", "COLUMNS NEEDED", "EXECUTION MODES"),
        (
            (
                f"  {p['name']}",
                ", ".join(map(named, p["columns"])) or "-",
                ", ".join(map(named, p["ways"])) or "staged",
            )
            for p in policy["purposes"]
        ),
        "  No purposes.",
    )
    if policy["releases"]:
        rows = [(f"  {r['data_class']}", _recipients(r), _approvals(r)) for r in policy["releases"]]
        table(out, ("  COPIES OF", "TO", "APPROVED BY"), rows, "")
    if policy.get("closed"):
        out.print(f"  Closed, so only listed columns leave: {', '.join(policy['closed'])}.")
    if policy.get("column_classes"):
        out.print(f"  In all assets: {_classes(policy['column_classes'])}.")
    if policy.get("sealed"):
        out.print(f"  Sealed: {', '.join(policy['sealed'])}.")
    for recognition in policy.get("recognises", ()):
        out.print(f"  Recognises {_recognition(recognition)}.")
    for terms in policy.get("tables", ()):
        out.print(
            f"  Table {terms['name']}, for pooled queries:", *(f"    {line}" for line in terms["words"])
        )
    if full:
        out.print(f"  Text of the rules of {policy['name']}:")
        for line in policy["text"].splitlines():
            out.print(f"    {line}")


def _recognition(entry: Any) -> str:
    classes = ", ".join(f"{theirs} as {ours}" for theirs, ours in entry["classes"].items())
    until = f", until {when(entry['until'])}" if entry["until"] else ""
    return (
        f"{named(entry['name'])} from its epoch {entry['epoch']}, up to tier {entry['tier']}{until}; classes {classes};"
        f" fingerprint to compare with one of its members: {entry['fingerprint']}"
    )


def _columns(asset: Any) -> str:
    parts = [", ".join(f"{named(column['name'])}: {column['class']}" for column in asset["columns"])]
    parts += _export_lines(asset["export"]) if "export" in asset else []
    parts.append(_classes(asset.get("column_classes", ())))
    parts += [f"unchanged names in column_classes: {asset['unchanged']}"] if asset.get("unchanged") else []
    return "; ".join(filter(None, parts)) or "-"


def _classes(columns: Iterable[Any]) -> str:
    by_class: dict[str, list[str]] = {}
    for column in columns:
        by_class.setdefault(column["class"], []).append(named(column["name"]))
    return "; ".join(
        f"{data_class}, if present: {', '.join(names)}" for data_class, names in by_class.items()
    )


def _export_lines(export: Any) -> list[str]:
    lines = {
        "keep_personal": "personal, and may leave",
        "plain": "not personal",
        "replaced": "replaced",
        "withhold": "withheld",
    }
    stated = [
        f"{words}: {', '.join(map(named, export[line]))}" for line, words in lines.items() if export[line]
    ]
    has_decided = any(export[line] for line in ("keep_personal", "plain", "replaced"))
    if has_decided and export["lifts"]:
        stated.append(f"these lines hold against the rules {', '.join(map(named, export['lifts']))}")
    kept = "any column" if export["keep"] == ["*"] else ", ".join(map(named, export["keep"])) or "nothing yet"
    return [f"keeps {kept}", *stated]


def _recipients(release: Any) -> str:
    return "every member" if "*" in release["recipients"] else ", ".join(release["recipients"])


def _approvals(release: Any) -> str:
    approvers = ", ".join(release["approvals"]) or "-"
    return f"{approvers}, for each version" if "each_version" in release else approvers


# What a draft changes


def say_changes(out: Console, changes: Sequence[Any], before: int) -> None:
    """Print the changes of a draft against the epoch before it: every changed rule with its old and its new text."""
    if not changes:
        out.print(f"Nothing changes from epoch {before} except the signatures.")
        return
    out.print(f"Changes from configuration version (epoch) {before}: + added, - removed, ~ changed")
    for change in changes:
        what = f"{_WORDS.get(change['what'], change['what'])} {change['name']}".rstrip()
        note = f" ({change['note']})" if "note" in change else ""
        out.print(f"  {_MARKS[change['change']]} {what}{note}")
        for mark, value in zip("-+", _without_common_names(change), strict=True):
            for line in _lines(change["what"], value):
                out.print(f"      {mark} {line}")


def _without_common_names(change: Any) -> Sequence[Any]:
    """Return the values before and after a change. Among many `column_classes`, nobody would see one that is gone."""
    values = change["before"], change["after"]
    if change["what"] == "table":
        lines: list[list[str]] = [value["words"] if value else [] for value in values]
        return ["\n".join(line for line in own if line not in other) for own, other in (lines, lines[::-1])]
    if change["what"] == "column_classes":
        return [[name for name in own if name not in other] or None for own, other in (values, values[::-1])]
    if (change["what"], change["change"]) != ("asset", "changed"):
        return values
    old, new = (value.get("column_classes", ()) for value in values)
    common = [column for column in old if column in new]
    return [
        value | {"column_classes": [name for name in names if name not in common], "unchanged": len(common)}
        for value, names in zip(values, (old, new), strict=True)
    ]


def _lines(what: str, value: Any) -> list[str]:
    """Return a value before or after the change, as one line for each part."""
    if value in ("", None):
        return []
    if what in _WRITTEN:
        return [_WRITTEN[what](value)]
    if isinstance(value, str):
        return value.splitlines()
    if isinstance(value, list):
        listed: list[Any] = [*value]
        return [", ".join(map(str, listed)) or "none"]
    return [str(value)]


_UNBOUND: Final = {
    None: "",
    True: "; everybody may read versions without a content hash",
    False: "; nobody may read versions without a content hash",
}

_WRITTEN: Final[Mapping[str, Callable[[Any], str]]] = {
    "asset": lambda a: (
        f"data class {a['data_class']}; rows by {a['rows_by'] or '-'}; columns {_columns(a)}"
        + _UNBOUND[a["unbound"]]
    ),
    "ballots": lambda value: "those of a quorum" if value else "those of all members",
    "class": lambda c: (
        f"weight {c['weight']} ppm; within {c['within'] or '-'}; issued by"
        f" {', '.join(c['issuers']) or 'all members'}"
    ),
    "engines": lambda value: ", ".join(engine[:ENGINE_DIGITS] for engine in value),
    "member": lambda m: f"writes {', '.join(m['namespaces'])}; keys {', '.join(m['keys'])}",
    "purpose": lambda p: (
        f"columns {', '.join(map(named, p['columns'])) or '-'}"
        + (f"; ways {', '.join(map(named, p['ways']))}" if p["ways"] else "")
    ),
    "recognition": _recognition,
    "releases": lambda value: (
        "; ".join(f"{r['data_class']} to {_recipients(r)}, approved by {_approvals(r)}" for r in value)
        or "any copy"
    ),
    "closed": lambda value: ", ".join(value) or "none",
    "column_classes": lambda value: _classes(value) or "none",
    "sealed": lambda value: ", ".join(value) or "none",
    "observation_weight": lambda value: f"{value} ppm",
    "weight_min": lambda value: f"{value} ppm",
}


def say_slow_draft(out: Console, epoch: SignedRecord | None) -> None:
    """Name the data that votes will refuse as an input, if the epoch was drafted longer ago than its engine allows.

    Spec: docs/spec/lineage.md section 3, row 4a. A genesis follows no epoch, so nothing was made before it.
    """
    from comity.attestation.bundles.engine_ids import ENGINES
    from comity.node.coalition.founding import epoch_of
    from comity.node.signing.hand import now
    from comity.protocol.deciding.editions import BOUNDS, engine_for

    if epoch is None or epoch.header.number == 0:
        return
    body, before = epoch_of(epoch), epoch.header.number - 1
    started = body.started
    # Finding the engine takes a third of a second, and most drafts are signed within ten minutes.
    late_s = BOUNDS[engine_for(body.engines, ENGINES)[1]].late_s if now() > started + LEASE_S else LEASE_S
    if now() <= started + late_s:
        return
    out.print(
        f"Epoch {before + 1} was drafted at {when(started)}. Until all have signed it, work continues under epoch "
        f"{before}.",
        f"Outputs made under epoch {before} between {when(started + late_s)} and now: once epoch {before + 1} is in"
        " force, partners' votes refuse them as inputs until their writers have materialized them again. If an output"
        " has inputs from the same time, materialize the inputs again first.",
    )
