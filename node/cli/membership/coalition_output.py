"""Prints a coalition file's members, signatures, rules, and draft changes.

`comity coalition show` and `comity coalition sign` use these functions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.output import Console, print_table
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.limits import LEASE_S

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

ENGINE_DIGITS: Final = 16
RULE_WARNINGS_MAX: Final = 3
"""The maximum number of rule warnings that are shown to a member before it signs a draft."""
_ALWAYS_SHOWN_CODES: Final = ("need_without_effect", "obligation_unknown")
"""The warnings that a rule's needs or obligations don't do what they say. They don't count toward a limit."""
_NO_NODE: Final[Mapping[str, Any]] = {"node": "-", "certified": False, "addresses": ()}
_CHANGE_MARKERS: Final[Mapping[str, str]] = {"added": "+", "removed": "-", "changed": "~"}
_STATE_LABELS: Final[Mapping[str, str]] = {"founded": "established", "gathering": "no draft yet"}
_CHANGE_LABELS: Final[Mapping[str, str]] = {
    "observation_weight": "weight of each other member's endorsement",
    "weight_min": "minimum weight",
    "ballots": "signatures required for a change",
    "class": "authority class",
    "closed": "closed data classes",
    "column_classes": "column classes for all assets",
    "releases": "releases to members",
    "rules": "rule text",
    "sealed": "sealed data classes",
    "table": "table definition",
}


def print_coalition_status(out: Console, status: Any, *, suggests_join: bool = True) -> None:
    """Print a coalition's status, including its members and which of them have signed."""
    number = status["draft"] if status["draft"] is not None else status["epoch"]
    state = _STATE_LABELS.get(status["state"], status["state"])
    out.print(f"Coalition {status['name']}: epoch {number}, {state}. {status['tolerance'].capitalize()}.")
    print_table(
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
            for member in status["members"]
            for node in member["nodes"] or (_NO_NODE,)
        ),
        "No members yet.",
    )
    out.print(
        f"Policies: {', '.join(status['policies']) or 'none'}. Drafted {format_time(status['started'])}."
    )
    if status["unsigned"]:
        out.print(
            f"Waiting for signatures from {_format_pending_signers(status)}. To sign, run:",
            "  comity coalition sign FILE",
        )
    elif status["ballot"]:
        out.print(
            "Enough members have signed this draft. Once it is proposed, the nodes will adopt it"
            " automatically."
        )
    # Skip members that haven't signed yet, because signing also certifies their nodes.
    uncertified_nodes = [
        node["node"]
        for member in status["members"]
        for node in member["nodes"]
        if member["signed"] and not node["certified"]
    ]
    if uncertified_nodes:
        out.print(
            f"No certificate yet for {', '.join(uncertified_nodes)}. To add one, the node's organization must sign the"
            " file again."
        )
    if status["missing"]:
        out.print(f"The file is missing {', '.join(status['missing'])}.")
    if suggests_join and status["complete"] and len(status["members"]) > 1:
        out.print("The file is complete. Each member can now join with:", "  comity coalition join FILE")
    elif status["complete"]:
        out.print("The file is complete.")
    print_roots_fingerprint(out, status)


def print_roots_fingerprint(out: Console, status: Any) -> None:
    if status["fingerprint"] and status["state"] == "founded":
        out.print(f"Roots fingerprint (compare it over a separate channel): {status['fingerprint']}")


def _format_pending_signers(status: Any) -> str:
    """Describe which members still need to sign a draft epoch.

    If the coalition uses ballots, a quorum of signatures is enough. The text then says that only some of the listed
    members need to sign.
    """
    own = status["own_missing"]
    others = [member for member in status["unsigned"] if member not in own]
    if not status["ballot"] or not others:
        return ", ".join(status["unsigned"])
    quorum_text = f"some of {', '.join(others)} ({status['needed']} members must sign in total)"
    return f"{', '.join(own)}, and from {quorum_text}" if own else quorum_text


def print_coalition_warnings(out: Console, warnings: Sequence[Any], limit: int | None = None) -> None:
    """Print warnings about coalition settings and rules that are valid but possibly unintended.

    If `limit` is given, print at most that many warnings, in addition to those about needs and obligations.
    """
    important = [warning for warning in warnings if warning["code"] in _ALWAYS_SHOWN_CODES]
    others = [warning for warning in warnings if warning["code"] not in _ALWAYS_SHOWN_CODES]
    for warning in (*important, *others[:limit]):
        location = f":{warning['line']}:{warning['column']}" if warning["line"] else ""
        hint = f" ({warning['hint']})" if warning["hint"] else ""
        out.print(f"{warning['file']}{location}: warning: {warning['message']} [{warning['code']}]{hint}")
    if limit is not None and len(others) > limit:
        out.print(
            f"{format_count(len(others) - limit, 'more warning')} not shown. To see all warnings, run:",
            "  comity coalition show FILE --json",
        )


def print_draft_summary(console: Console, signing: SigningContext, value: Any) -> None:
    """Print a new draft's warnings and status, and who needs to sign it."""
    print_coalition_warnings(console, value["warnings"])
    print_coalition_status(console, value)
    print_next_steps(console, signing, value)


def print_next_steps(console: Console, signing: SigningContext, value: Any) -> None:
    """Print instructions for getting a newly drafted epoch signed and activated."""
    if value["ballot"]:
        if value["own_missing"]:
            console.print(f"First, send {value['file']} to {', '.join(value['own_missing'])}.")
            console.print("Each recipient must sign it with `comity coalition sign` and send it back.")
        console.print(
            "Next, propose the draft:",
            f"  comity coalition propose {value['file']} --home {signing.home.quoted_path}",
        )
        console.print("The nodes will distribute the draft and adopt it once enough members have signed.")
        return
    if not value["unsigned"]:
        # In a single-member coalition, nobody else needs to review the draft.
        console.print(
            "Next, activate the change:",
            f"  comity coalition join {value['file']} --home {signing.home.quoted_path}",
        )
        return
    console.print(f"Next, send {value['file']} to {', '.join(value['unsigned'])}.")
    console.print(
        "Each member must review it, sign it, and send it back:",
        "  comity coalition show FILE",
        "  comity coalition sign FILE",
    )
    if value["epoch"] is not None:
        console.print(
            "Alternatively, have the nodes distribute the draft:",
            f"  comity coalition propose {value['file']}",
        )


def print_first_step(out: Console, steps: Sequence[Sequence[str]]) -> None:
    """Print the lines of the first step that has any. The later steps are printed only as details."""
    for position, lines in enumerate(filter(None, steps)):
        print_step = out.print_details if position else out.print
        print_step(*lines)


# Rules and classification


def print_epoch_rules(out: Console, governance: Any, *, full: bool = False) -> None:
    """Print an epoch's voting settings, authority classes, and policies.

    If `full` is true, also print the source text of the rules. Brief output omits or summarizes the settings that have
    their standard values.
    """
    from comity.node.cli.membership.standard_rules import has_standard_authority_classes

    out.print_details(f"Rules for epoch {governance['epoch']}")
    members = format_count(governance["n"], "member")
    faults = format_count(governance["f"], "faulty member")
    out.print(f"  {members}, quorum of {governance['quorum']}, tolerates {faults}")
    signers = "a quorum of members" if governance["ballots"] else "all members"
    out.print(f"  Changes must be signed by {signers}")
    print_publishers = out.print if governance["publishers"] else out.print_details
    print_publishers(f"  Reference value publishers: {', '.join(governance['publishers']) or 'none'}")
    out.print_details(
        f"  Policy engines: {', '.join(engine[:ENGINE_DIGITS] for engine in governance['engines'])}"
    )
    if not governance["engine_accepted"]:
        out.print(
            "    This version of Comity uses a different policy engine, so votes from a node running it are"
            " ignored."
        )
    for missing in governance["missing"]:
        out.print(f"  Cannot show {missing}, because it is missing from the file.")
    if not (out.is_brief and has_standard_authority_classes(governance)):
        _print_authority_classes(out, governance["classes"])
    for policy in governance["policies"]:
        _print_policy(out, policy, full=full)


def _print_authority_classes(out: Console, classes: Sequence[Any]) -> None:
    print_table(
        out,
        ("  AUTHORITY CLASS", "WEIGHT (ppm)", "PARENT CLASS", "ISSUED BY"),
        (
            (f"  {c['name']}", c["weight"], c["within"] or "-", ", ".join(c["issuers"]) or "all members")
            for c in classes
        ),
        "  No authority classes.",
    )


def _print_policy_heading(out: Console, policy: Any) -> None:
    out.print("")
    if out.is_brief and not (policy["weight_min"] or policy["observation_weight"] or policy["observers"]):
        out.print(f"Policy {policy['name']}:")
        return
    observers = f" Observers: {', '.join(policy['observers'])}." if policy["observers"] else ""
    out.print(
        f"Policy {policy['name']}: An intent requires a weight of at least {policy['weight_min']} ppm. Each"
        f" endorsement from another member adds {policy['observation_weight']} ppm.{observers}"
    )


def _print_policy(out: Console, policy: Any, *, full: bool) -> None:
    from comity.node.cli.membership.standard_rules import has_standard_column_classes, has_standard_rule_text

    _print_policy_heading(out, policy)
    is_summarized = out.is_brief and has_standard_rule_text(policy)
    if is_summarized:
        out.print("  Standard rules: steps are permitted, but `outgoing` assets drop `personal` columns.")
    else:
        _print_policy_rules(out, policy)
    print_table(
        out,
        ("  ASSETS", "DATA CLASS", "ROWS GROUPED BY", "COLUMNS"),
        (
            (f"  {a['pattern']}", a["data_class"], a["rows_by"] or "-", _format_asset_columns(a))
            for a in policy["assets"]
        ),
        "  This policy does not govern any assets.",
    )
    print_table(
        out,
        ("  PURPOSE", "REQUIRED COLUMNS", "EXECUTION MODES"),
        (
            (
                f"  {p['name']}",
                ", ".join(map(quote_if_needed, p["columns"])) or "-",
                ", ".join(map(quote_if_needed, p["ways"])) or "staged",
            )
            for p in policy["purposes"]
        ),
        "  No purposes.",
    )
    if policy["releases"]:
        rows = [
            (f"  {r['data_class']}", _format_release_recipients(r), _format_release_approvers(r))
            for r in policy["releases"]
        ]
        print_table(out, ("  RELEASED CLASS", "RECIPIENTS", "APPROVED BY"), rows, "")
    if policy.get("closed"):
        out.print(f"  Closed classes (only allowlisted columns are exported): {', '.join(policy['closed'])}.")
    if out.is_brief and has_standard_column_classes(policy):
        out.print('  Personal columns: the standard list of names, such as "*email" and "*phone".')
    elif policy.get("column_classes"):
        out.print(f"  Column classes for all assets: {_format_column_classes(policy['column_classes'])}.")
    if policy.get("sealed"):
        out.print(f"  Sealed classes: {', '.join(policy['sealed'])}.")
    for recognition in policy.get("recognises", ()):
        out.print(f"  Recognizes coalition {_format_recognized_coalition(recognition)}.")
    for terms in policy.get("tables", ()):
        out.print(
            f"  Table {terms['name']} (for pooled queries):", *(f"    {line}" for line in terms["words"])
        )
    if full and not is_summarized:
        out.print(f"  Full rule text for {policy['name']}:")
        for line in policy["text"].splitlines():
            out.print(f"    {line}")


def _print_policy_rules(out: Console, policy: Any) -> None:
    print_table(
        out,
        ("  RULE", "MODE", "ACTIONS", "REASON", "REQUIRES"),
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
        "  No rules are defined, so every step is refused.",
    )
    for rule in policy["rules"]:
        if rule["sentence"]:
            out.print(f"  Message for rule {rule['id']}: {rule['sentence']}")
    for problem in policy["problems"]:
        out.print(f"  Compilation error: {problem}")


def _format_recognized_coalition(entry: Any) -> str:
    classes = ", ".join(f"{theirs} as {ours}" for theirs, ours in entry["classes"].items())
    until = f", until {format_time(entry['until'])}" if entry["until"] else ""
    return (
        f"{quote_if_needed(entry['name'])} from its epoch {entry['epoch']} onward, up to tier {entry['tier']}{until};"
        f" class mapping: {classes}; fingerprint (confirm it with one of that coalition's members):"
        f" {entry['fingerprint']}"
    )


def _format_asset_columns(asset: Any) -> str:
    parts = [
        ", ".join(f"{quote_if_needed(column['name'])}: {column['class']}" for column in asset["columns"])
    ]
    parts += _format_export_settings(asset["export"]) if "export" in asset else []
    parts.append(_format_column_classes(asset.get("column_classes", ())))
    if subject := asset.get("subject"):
        parts.append(f"subject: {quote_if_needed(subject)}")
    if recipient := asset.get("declared_recipient"):
        parts.append(f"declared recipient: {quote_if_needed(recipient)}")
    parts += [f"{name}: {asset[name]}" for name in ("max_age", "max_loss") if name in asset]
    parts += [f"unchanged entries in column_classes: {asset['unchanged']}"] if asset.get("unchanged") else []
    return "; ".join(filter(None, parts)) or "-"


def _format_column_classes(columns: Iterable[Any]) -> str:
    by_class: dict[str, list[str]] = {}
    for column in columns:
        by_class.setdefault(column["class"], []).append(quote_if_needed(column["name"]))
    return "; ".join(
        f"{data_class} (if present): {', '.join(names)}" for data_class, names in by_class.items()
    )


def _format_export_settings(export: Any) -> list[str]:
    labels = {
        "keep_personal": "personal but allowed for export",
        "plain": "not personal",
        "replaced": "replaced",
        "withhold": "withheld",
    }
    descriptions = [
        f"{label}: {', '.join(map(quote_if_needed, export[setting]))}"
        for setting, label in labels.items()
        if export[setting]
    ]
    has_exemptions = any(export[setting] for setting in ("keep_personal", "plain", "replaced"))
    if has_exemptions and export["lifts"]:
        descriptions.append(
            f"rules that do not apply to these columns: {', '.join(map(quote_if_needed, export['lifts']))}"
        )
    allowlist = (
        "all columns"
        if export["keep"] == ["*"]
        else ", ".join(map(quote_if_needed, export["keep"])) or "empty"
    )
    return [f"allowlist: {allowlist}", *descriptions]


def _format_release_recipients(release: Any) -> str:
    return "all members" if "*" in release["recipients"] else ", ".join(release["recipients"])


def _format_release_approvers(release: Any) -> str:
    approvers = ", ".join(release["approvals"]) or "-"
    if "approvers" in release:
        approvers += f", also from {', '.join(release['approvers'])}"
    return f"{approvers}, for each version" if "each_version" in release else approvers


# Changes made by a draft


def print_draft_changes(out: Console, changes: Sequence[Any], previous_epoch: int) -> None:
    """Print how a draft differs from the previous epoch, with the old and new text of each changed rule."""
    if not changes:
        out.print(f"No changes from epoch {previous_epoch}, apart from the signatures.")
        return
    out.print(f"Changes from configuration version (epoch) {previous_epoch} (+ added, - removed, ~ changed):")
    print_change_list(out, changes)


def print_change_list(out: Console, changes: Sequence[Any]) -> None:
    """Print each change of a draft, marked as added, removed, or changed."""
    for change in changes:
        what = f"{_CHANGE_LABELS.get(change['what'], change['what'])} {change['name']}".rstrip()
        note = f" ({change['note']})" if "note" in change else ""
        out.print(f"  {_CHANGE_MARKERS[change['change']]} {what}{note}")
        for mark, value in zip("-+", _strip_unchanged_entries(change), strict=True):
            for line in _format_change_value(change["what"], value):
                out.print(f"      {mark} {line}")


def _strip_unchanged_entries(change: Any) -> Sequence[Any]:
    """Return the old and new values of a setting that a draft epoch changes, with the unchanged entries removed.

    In a long list, a reviewer could otherwise overlook a deleted entry. Only two kinds of setting are shortened: lists
    of column classes, and the lines of table definitions.
    """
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


def _format_purpose_settings(purpose: Any) -> str:
    settings: list[str] = []
    if purpose["columns"]:
        settings.append(f"required columns {', '.join(map(quote_if_needed, purpose['columns']))}")
    if purpose["ways"]:
        settings.append(f"execution modes {', '.join(map(quote_if_needed, purpose['ways']))}")
    return "; ".join(settings)


def _format_change_value(what: str, value: Any) -> list[str]:
    """Format the old or new value of a changed setting as a list of output lines."""
    if value in ("", None):
        return []
    if what == "purpose":
        # Most purposes have only a name, which the change's heading already shows.
        return _format_purpose_settings(value).splitlines()
    if what in _VALUE_FORMATTERS:
        return [_VALUE_FORMATTERS[what](value)]
    if isinstance(value, str):
        return value.splitlines()
    if isinstance(value, list):
        listed: list[Any] = [*value]
        return [", ".join(map(str, listed)) or "none"]
    return [str(value)]


_UNBOUND_VERSION_NOTES: Final = {
    None: "",
    True: "; all members can read versions that have no content hash",
    False: "; no one can read versions that have no content hash",
}

_VALUE_FORMATTERS: Final[Mapping[str, Callable[[Any], str]]] = {
    "asset": lambda a: (
        (
            f"data class {a['data_class']}; rows grouped by {a['rows_by'] or '-'}; columns {_format_asset_columns(a)}"
        )
        + _UNBOUND_VERSION_NOTES[a["unbound"]]
    ),
    "ballots": lambda value: "a quorum of members" if value else "all members",
    "class": lambda c: (
        f"weight {c['weight']} ppm; parent class {c['within'] or '-'}; issued by"
        f" {', '.join(c['issuers']) or 'all members'}"
    ),
    "engines": lambda value: ", ".join(engine[:ENGINE_DIGITS] for engine in value),
    "member": lambda m: f"namespaces {', '.join(m['namespaces'])}; keys {', '.join(m['keys'])}",
    "recognition": _format_recognized_coalition,
    "releases": lambda value: (
        "; ".join(
            f"{r['data_class']} to {_format_release_recipients(r)}, approved by {_format_release_approvers(r)}"
            for r in value
        )
        or "no restrictions on copies"
    ),
    "closed": lambda value: ", ".join(value) or "none",
    "column_classes": lambda value: _format_column_classes(value) or "none",
    "sealed": lambda value: ", ".join(value) or "none",
    "observation_weight": lambda value: f"{value} ppm",
    "weight_min": lambda value: f"{value} ppm",
}


def warn_if_draft_is_old(out: Console, epoch: SignedRecord | None) -> None:
    """Print a warning if an epoch was drafted so long ago that activating it will make recent outputs unusable.

    Until a draft takes effect, steps keep writing outputs under the previous epoch. Afterward, partners accept those
    outputs as inputs unless they were written too long after the draft was created. The new epoch's policy engine sets
    that time limit. A coalition's first epoch needs no warning, because no outputs precede it.

    Spec: docs/spec/lineage.md section 3, row 4a.
    """
    from comity.attestation.bundles.engine_ids import ENGINES
    from comity.node.coalition.epoch_signing import decode_epoch
    from comity.node.signing.context import now
    from comity.protocol.decision_inputs.editions import EDITION_LIMITS, select_engine

    if epoch is None or epoch.header.number == 0:
        return
    body = decode_epoch(epoch)
    previous_epoch = epoch.header.number - 1
    started = body.started
    # Avoid the engine lookup when possible: it takes a third of a second, and most drafts are signed within ten
    # minutes.
    late_s = (
        EDITION_LIMITS[select_engine(body.engines, ENGINES)[1]].late_s
        if now() > started + LEASE_S
        else LEASE_S
    )
    if now() <= started + late_s:
        return
    out.print(
        f"Epoch {previous_epoch + 1} was drafted at {format_time(started)}."
        f" Steps continue to run under epoch {previous_epoch}"
        " until all members have signed it.",
        f"Once epoch {previous_epoch + 1} takes effect, partners will refuse to accept as inputs any outputs created"
        f" under epoch {previous_epoch} between {format_time(started + late_s)} and now, until those outputs are"
        " materialized again. If such an output has inputs from the same period, rematerialize the inputs"
        " first.",
    )
