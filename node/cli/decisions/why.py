"""`comity why`: the reasons for a state, and who can fix it. `why_subject` has the decisions about one person."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Annotated, Final

from comity.node.cli.decisions.cause import plain_page
from comity.node.cli.decisions.decision_words import say_decided, say_term
from comity.node.cli.decisions.decision_workings import say_lines
from comity.node.cli.decisions.intent_words import (
    MODES,
    VOTES,
    because_open,
    declared_for,
    say_ways,
    slots_of,
)
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import Here, argument, option
from comity.node.cli.terminal.output import Console, show
from comity.node.cli.terminal.words import short, term, when
from comity.node.messages.escaping import named, visible, word
from comity.protocol.errors import ConfigError
from comity.protocol.spelling import column_as_written

if TYPE_CHECKING:
    from comity.node.client.answers import ApprovalSummary, IntentDetails, VoteCause, WaitingSummary
    from comity.node.client.forms import ModeForm
    from comity.node.client.reason_answers import BridgeRefusal, ReasonIntent, Reasons
    from comity.node.client.version_answers import WrongVersionDetails
    from comity.node.messages.catalogue import CausePage, Family

app = new_app()

_UNRECOGNISED: Final = {
    (True, False): "The publishers recognise this code, but with other installed packages.",
    (True, True): "The publishers recognise this code and these installed packages, but not together.",
    (False, True): "No publisher recognises this code. Run its preview, and accept it.",
    (False, False): "No publisher recognises this code. Run its preview, and accept it.",
}
"""By whether reference values name the code, and the packages."""
STANDINGS_OPEN: Final = frozenset({"asking", "deferred", "held"})

FOUND_WRONG: Final = {
    "barred": "was found wrong",
    "marked": "was made from something that was found wrong",
    "quarantined": "was found wrong",
    "rolled_back": "was found wrong",
}

_RESTRICTED: Final = "input_restricted"
"""The code of a step whose own function failed. The bridge did not refuse it."""
_OF_DISCARDS: Final[tuple[Family, ...]] = ("bridge", "cause", "node")
"""Families of the codes that say why a staged output was discarded. The bridge or the node gives them."""


@command(
    app,
    "why",
    "comity why released",
    "comity why released.birth_date",
    "comity why clinic-north.example/orders@2026-01-02",
    "comity why 7d0ad2f4-3f6b-4b1e-9d5c-2f2f6d1f9a10",
    "comity why INTENT --json",
    "comity why --subject 4711",
    in_each=True,
)
def why(
    at: Here,
    what: Annotated[
        str,
        argument(
            "WHAT",
            "A run; an asset, if needed with .COLUMN or @PARTITION; or the id of an intent, a decision, a vote, a "
            "start or an actuation, or at least its first 6 digits.",
        ),
    ] = "",
    subject: Annotated[
        str | None,
        option(
            "ID",
            "List the automated decisions about this person instead. WHAT is then an asset, or left out.",
        ),
    ] = None,
) -> None:
    """Explain a run, an asset or an intent: what was wanted, by whom, who voted what, and what is missing.

    Each cause has its code, its meaning, who can fix it, and the command for that. For an asset the command explains
    the decision behind its newest actuation, or why there is none. For a run it explains the intent of each step.

    With [bold]--subject[/bold] it searches the assets whose metadata comity/subject names a column. The status is 1 if
    an index is missing or was changed.
    """
    from comity.node.views.why import NAME_BYTES_MAX

    if len(what) > NAME_BYTES_MAX:
        raise ConfigError(f"a name has to have 1 to {NAME_BYTES_MAX} bytes")
    if subject is not None:
        from comity.node.cli.decisions.why_subject import about_subject

        about_subject(at, subject, what)
        return
    if not what:
        raise ConfigError("name a run, an asset or an id; or a person, with --subject")
    found = at.hand().reader().why(what)
    value = found | {"codes": {code: list(map(plain_page, listed)) for code, listed in _explained(found)}}
    show(value, at.as_json, lambda out: _say_why(out, found))


def _explained(found: Reasons) -> Iterable[tuple[str, tuple[CausePage, ...]]]:
    """Return the codes in an answer, each with its texts. The codes of a policy's own rules are left out."""
    from comity.node.messages.catalogue import pages

    codes: set[str] = {term["code"] for each in found["unasked"] for term in each["causes"]}
    codes |= {code for each in found["refused"] for code in each["codes"]}
    for each in found["intents"]:
        asked = each["intent"]
        codes |= {term["code"] for row in each["work"] for term in row["discarded"]}
        votes = each["decision"]["votes"] if each["decision"] is not None else []
        codes |= {term["code"] for term in (*asked.get("causes", ()), *asked.get("needs", ()))}
        codes |= {cause["code"] for way in asked.get("ways", ()) for cause in way["causes"]}
        codes |= {vote for vote in asked.get("votes", {}).values() if vote not in VOTES}
        for vote in votes:
            for group in vote["classes"]:
                codes |= {term["code"] for term in (*group["causes"], *group["needs"], *group["obligations"])}
    return [(code, pages()[code]) for code in sorted(codes) if code in pages()]


def _say_why(out: Console, found: Reasons) -> None:
    from comity.node.messages.catalogue import page_for

    if "undecidable" in found:
        out.print(f"No decision is possible: {found['undecidable']}.")
    if found["what"] == "asset":
        _say_asset(out, found)
        if found.get("column"):
            # The newest version comes from an older intent if newer ones made nothing.
            intents = [_of_asset(each, found["name"]) for each in found["intents"]]
            made = [e for e in intents if any(row["record"] == found["actuation"] for row in e["work"])]
            for each in (made or intents)[:1]:
                _say_column(out, found, each)
    elif found["what"] == "run":
        held = ", and it is held" if found["unasked"] else ""
        out.print(f"Run {named(found['name'])}: {_counted(found)} known here{held}.")
    elif found["what"] != "intent":
        out.print(f"{found['what'].replace('_', ' ').capitalize()} {found['name']}: the intent behind it.")
    for refusal in found["refused"]:
        out.print(f"{_said_by_bridge(refusal)} at {when(refusal['at'])}, in run {named(refusal['run'])}:")
        out.print(f"  {visible(refusal['message'])}")
        for code in refusal["codes"]:
            page = page_for(code, *_OF_DISCARDS)
            if page is not None:
                out.print(f"    Who can fix it: {page.who}. {page.how}")
            out.print(f"    comity cause {word(code)}")
    for step in found["unasked"]:
        _say_unasked(out, step)
    for each in found["intents"]:
        _say_told(out, each, found)
    if found["intents_more"]:
        out.print(f"{found['intents_more']} older intents of it are not shown.")


def _said_by_bridge(refusal: BridgeRefusal) -> str:
    """Return what happened without a decision of the members."""
    if any(code.startswith("copy_") for code in refusal["codes"]):
        return "A copy for partners was withheld"
    if not refusal["step"]:
        return "Refused before its first step"
    return f"{'Failed' if _RESTRICTED in refusal['codes'] else 'Refused'} in your code location"


def _counted(found: Reasons) -> str:
    count = len(found["intents"]) + found["intents_more"]
    return "one intent is" if count == 1 else f"{count or 'no'} intents are"


def _say_unasked(out: Console, each: WaitingSummary) -> None:
    """Print a step of a held run for which nobody could be asked yet."""
    from comity.node.messages.sentences import STANDINGS

    out.print(f"Step {named(each['step'])} of it: {each['standing']}, {STANDINGS[each['standing']]}")
    out.print(f"  wanted: {slots_of(each['assets'])}, since {when(each['at'])}")
    for cause in each["causes"]:
        say_term(out, "because", cause, "", ("node", "cause"), each)


def _say_asset(out: Console, found: Reasons) -> None:
    slot = found["name"] + (f"@{found['partition']}" if found["partition"] else "")
    if found["observed"]:
        out.print(f"{slot} is under observation: its steps run as before, and what they make has no lineage.")
        out.print(f"  comity observe report --asset {word(found['name'])}")
    if found["actuation"]:
        out.print(
            f"{slot}: the newest promoted actuation known here is {short(found['actuation'])}, generation"
            f" {found['generation']}."
        )
        for mark in found["marks"]:
            out.print(f"  marked: {mark['message']}")
        _say_wrong(out, found["wrong"], found["actuation"])
        return
    if found["wrong"] is not None:
        out.print(f"{slot}: no valid version of it is known here.")
        _say_wrong(out, found["wrong"], "")
        return
    if found["observed"]:
        return
    out.print(f"This node has no record of how {slot} was made.")
    path = found["name"].partition("/")[2]
    own = found["name"].startswith(f"{found['member']}/")
    if not found["governed"] and found["intents"]:
        out.print(f"  {_classed_by_inputs(found)}")
    elif not found["governed"]:
        out.print("  No policy in force covers it: it is written without a decision, and makes no lineage.")
    elif not found["intents"] and own:
        out.print("  No request to make it is known here. This dry run shows what would be decided:")
        out.print(f"    comity intent explain --asset {word(path + slot.removeprefix(found['name']))}")
    elif not found["intents"]:
        out.print(
            "  If it was made, its writer's node holds it. It reaches this node when a step here reads it."
        )
        out.print("    comity node status")


def _say_column(out: Console, found: Reasons, each: ReasonIntent) -> None:
    """Say whether an asset may have a column. The intent and its decision are narrowed to this asset."""
    decided = each["decision"]
    if decided is None or not decided["outputs"]:
        return
    of_partition = [output for output in decided["outputs"] if output["partition"] == found["partition"]]
    output = (of_partition or decided["outputs"])[0]
    declared = declared_for(each["intent"], output)
    alike = (name for name in declared if name.casefold() == found["column"].casefold())
    column = found["column"] if found["column"] in declared else next(alike, found["column"])
    causes = [cause for vote in decided["votes"] for group in vote["classes"] for cause in group["causes"]]
    # A node of an earlier release does not say the classes.
    name, classes = named(column), each.get("classes_withheld")
    is_made = any(row["record"] == found["actuation"] for row in each["work"])
    # Only a record that names the columns of a version says what the table has.
    is_seen = is_made and found.get("column_stored") is not None
    withheld = f"Column {name} is withheld" if is_seen else f"The permit withholds column {name}"
    if classes:
        out.print(f"{withheld}. It has the class {', '.join(classes)}:")
        # This cause names no class.
        uncovered = [one for one in causes if one["code"] == "no_authority"]
        about_class = [one for one in causes if set(classes) & set(_listed(one, "column_classes"))]
        _say_causes(out, about_class, uncovered)
    elif column in declared and column not in output["columns"]:
        out.print(f"{withheld}:")
        # A cause names only as many columns as fit.
        cut = [one for one in causes if one["parameters"].get("columns_more")]
        _say_causes(out, [one for one in causes if column in _listed(one, "columns")], cut)
    elif declared and column not in declared:
        done = "written" if is_seen else "permitted"
        out.print(f"Column {name} is not {done}: neither the definition of the asset nor a policy names it.")
    elif "classes_withheld" not in each and not declared and not output["all_columns"]:
        out.print(f"The node does not say whether column {name} is withheld. Restart it with this release.")
    else:
        about = (
            one
            for one in output["obligations"]
            if str(one["parameters"].get("column")).casefold() == column.casefold()
        )
        obliged = "; ".join(map(term, about))
        out.print(f"Column {name} is permitted" + (f", with an obligation: {obliged}" if obliged else "."))
        if is_seen and found["column_stored"]:
            out.print("  The newest version has it.")
        elif is_seen:
            out.print("  The newest version does not have it: an input lacks it, or the step left it out.")
    if not is_made:
        out.print("  No version counts under this permit, so nobody has checked the table.")
    elif not is_seen:
        out.print("  Comity has not seen the columns of this version.")


def _say_causes(out: Console, causes: Sequence[VoteCause], perhaps: Sequence[VoteCause] = ()) -> None:
    """Say the causes that name a column, or else those that may be about it."""
    for said in dict.fromkeys(map(term, causes or perhaps)):
        out.print(f"  because {said}" if causes else f"  perhaps because {said}")
    if not causes and not perhaps:
        out.print(
            "  No vote in this coalition names it. If another coalition decides on the asset, too, that one has"
            " withheld it: ask without --coalition."
        )


def _listed(cause: VoteCause, parameter: str) -> list[str]:
    return [column_as_written(name) for name in str(cause["parameters"].get(parameter, "")).split(",")]


def _classed_by_inputs(found: Reasons) -> str:
    """Say why an asset is judged although no policy names it: it has the data classes of its inputs."""
    for asked in found["intents"]:
        for each in asked["intent"]["inputs"].values():
            if classes := ", ".join(each.get("data_classes", ())):
                return f"No policy names it. It is classed {classes} because its input {each.get('asset', '')} is."
    return "No policy names it. It is judged because the step has an input that a policy covers."


def _say_wrong(out: Console, wrong: WrongVersionDetails | None, stands: str) -> None:
    """Print the state of a version that was found wrong, the reasons, and what to do."""
    if wrong is None:
        return
    which = "It" if wrong["actuation"] == stands else f"Generation {wrong['generation']}, made last,"
    out.print(f"  {which} {FOUND_WRONG[wrong['state']]}: {wrong['message']}")
    _say_why_wrong(out, wrong, "    ")


def _say_why_wrong(out: Console, wrong: WrongVersionDetails, indent: str) -> None:
    for cause in wrong["causes"]:
        out.print(f"{indent}because {cause['message']} [{cause['code']}]")
    out.print(f"{indent}{wrong['deed']}")
    for line in wrong["commands"]:
        out.print(f"{indent}  {line}")


def _say_told(out: Console, each: ReasonIntent, found: Reasons) -> None:
    """Print one intent: what was wanted, its standing, the reasons, and the work under it."""
    from comity.node.messages.sentences import STANDINGS

    if found["what"] == "asset":
        each = _of_asset(each, found["name"])
    asked, decided = each["intent"], each["decision"]
    standing = asked["standing"]
    of_permit = standing == "permitted" and decided is not None and not asked["stopped"]
    words = STANDINGS.get("stopped" if asked["stopped"] else standing, "")
    meaning = came_of(each, found["now"]) if of_permit else words
    out.print(
        f"Intent {short(asked['intent'])} of {asked['member']}: {standing}"
        + (f", {meaning}" if meaning else "")
    )
    wanted = slots_of(asked["assets"], found["name"] if found["what"] == "asset" else "")
    step = f", step {named(asked['step'])}" if asked["step"] else ""
    out.print(f"  wanted: {wanted}, for {asked['purpose']}, in {asked['realm']}")
    out.print(f"  by {asked['requester']}, in run {named(asked['run'])}{step}, {when(asked['at'])}")
    if newer := asked.get("replaced_by"):
        out.print(f"  it was replaced: its run has asked anew, and intent {short(newer)} counts now")
    _say_code(out, each)
    say_ways(out, asked)
    _say_approvals(out, asked["approvals"])
    has_failed = _has_failed(each, found["refused"])
    if decided is not None and standing in STANDINGS_OPEN and not asked["stopped"] and not each["work"]:
        out.print(f"  an earlier decision, of {when(decided['t'])}, no longer counts: it was asked for again")
    elif decided is not None:
        say_decided(out, decided, asked, decided["quorum"], has_failed=has_failed)
    if decided is None or standing in STANDINGS_OPEN:
        _say_open(out, asked)
    _say_evidence(out, asked)
    _say_work(out, each, found, has_failed=has_failed)


def _has_failed(each: ReasonIntent, refused: Iterable[BridgeRefusal]) -> bool:
    """Whether it is known why the newest work for an intent failed. The answer names the reason."""
    if each["work"] and each["work"][-1]["discarded"]:
        return True
    runs = {each["intent"]["run"], *(row["run"] for row in each["work"])}
    last = max((row["at"] for row in each["work"]), default=each["intent"]["at"])
    # The step of a graph has the graph's name before its own.
    step = f"{each['intent']['step']}."
    return any(
        said["run"] in runs
        and said["at"] >= last
        and f"{said['step']}.".startswith(step)
        and not any(code.startswith("copy_") for code in said["codes"])
        for said in refused
    )


def _of_asset(each: ReasonIntent, asset: str) -> ReasonIntent:
    """An intent as if it had asked for one asset only: its part of the decision, and the work for it."""
    asked, decided = each["intent"], each["decision"]
    places = [i for i, group in enumerate(asked["body"]["classes"]) if group["asset"] == asset]
    if decided is None or not places:
        return each
    outputs = [output for output in decided["outputs"] if output["asset"] == asset]
    modes: list[ModeForm] = [output["mode"] for output in outputs]
    part = decided.copy()
    part["outcome"] = min(modes, key=MODES.index) if modes else "refuse"
    part["outputs"] = outputs
    part["kind"] = decided["kind"] if outputs else "refusal"
    part["votes"] = [{**vote, "classes": [vote["classes"][i] for i in places]} for vote in decided["votes"]]
    return {
        **each,
        "intent": asked if outputs else {**asked, "standing": "refused"},
        "decision": part,
        "work": [row for row in each["work"] if row["asset"] == asset],
    }


def _say_code(out: Console, each: ReasonIntent) -> None:
    """Print the code of a step, if the step was also asked for with different code."""
    if each["codes"] == 1:
        return
    code, before = each["intent"]["body"]["code"], each["code_before"]
    revision = f", revision {named(code['revision'])}" if code.get("revision") else ""
    changed = f"; the code was changed in between, before it was {short(before)}" if before else ""
    out.print(f"  asked with the code {short(code['digest'])}{revision}{changed}")


def _say_approvals(out: Console, approvals: Iterable[ApprovalSummary]) -> None:
    """Print who approved an intent, until when, and why an approval does not count."""
    for each in approvals:
        classes = f", {', '.join(each['classes'])}" if each["classes"] else ""
        until = f", until {when(each['not_after'])}" if each["not_after"] else ""
        out.print(
            f"  approved by {each['by'] or 'somebody'}{classes} of {each['member']}, {when(each['at'])}{until}"
        )
        if each["reason"]:
            out.print(f"    which does not count now: {each['why']} [{each['reason']}]")
        elif each["why"]:
            out.print(f"    which changes nothing: {each['why']}")


def came_of(each: ReasonIntent, now: int) -> str:
    """Say whether a permit was used until `now`, in seconds since 1970: made, begun, over, or still to be used."""
    for kind, done in (("actuation", "made"), ("start", "begun")):
        # Outputs that were staged and not promoted do not count as made.
        rows = [row for row in each["work"] if row["kind"] == kind and row["state"] != "staged"]
        if rows:
            part = " in part" if kind == "actuation" and _is_unfinished(each) else ""
            run = f" by run {named(rows[-1]['run'])}" if rows[-1]["run"] else ""
            gone = "; what was staged was discarded" if each["work"][-1]["discarded"] else ""
            return f"and {done}{part} {when(rows[-1]['at'])}{run}{gone}"
    expires = each["decision"]["expires"] if each["decision"] is not None else 0
    return f"but over since {when(expires)}" if now >= expires else f"may be begun until {when(expires)}"


def _is_unfinished(each: ReasonIntent) -> bool:
    """Whether work on an output began, and no result is recorded."""
    # The last partition of a start has its result last.
    newest_kinds = {(row["asset"], row["last"] or row["partition"]): row["kind"] for row in each["work"]}
    return "start" in newest_kinds.values()


def _say_open(out: Console, asked: IntentDetails) -> None:
    """Print the state of an undecided intent: who said what, why, and what is missing."""
    if asked["standing"] == "seen" and not asked["open"]:
        out.print(f"  it could be decided until {when(asked['body']['expires'])}")
    is_unasked = asked.get("asks") == 0 and asked["standing"] == "held"
    if is_unasked:
        out.print(
            "  nobody was asked yet: the node starts, or waits at most 30 s for the device of COMITY_ATTESTER"
        )
    for member, vote in asked.get("votes", {}).items() if not is_unasked else ():
        if vote in VOTES:
            out.print(f"  {member}: {vote}")
            continue
        say_term(out, f"{member} gave no vote:", {"code": vote}, "", ("decline",), asked)
    for cause in asked.get("causes", ()):
        say_term(out, because_open(cause, is_open=asked["open"]), cause, "", ("cause", "node"), asked)
    for need in asked.get("needs", ()):
        say_term(out, "missing:" if asked["open"] else "was missing:", need, "", ("need", "node"), asked)
        if need["code"] == "tier":
            _say_higher_tier(out, asked)


def _say_evidence(out: Console, asked: IntentDetails) -> None:
    """Print the tier of the evidence. Its checks follow if a device gave it, or if a tier or freshness is missing."""
    terms = {term["code"] for term in (*asked.get("needs", ()), *asked.get("causes", ()))}
    is_lacking = bool(terms & {"tier", "fresh", "trust_slope"})
    if is_lacking and not asked["evidence"]:
        out.print("  evidence: none, tier 0. `comity exec` measures only a command that is its own Python")
    for each in (each for each in asked["evidence"] if "lines" in each):
        out.print(
            f"  evidence: {each['type']}, tier {each['tier']}{', fresh' * (each['freshness'] == 'fresh')}"
        )
        shows_all = is_lacking or each["type"] != "software"
        say_lines(out, [line for line in each["lines"] if shows_all or line["check"] == "image"])


def _say_higher_tier(out: Console, asked: IntentDetails) -> None:
    """Print what helps a measured context to a higher tier, by the line that decides."""
    for each in asked["evidence"]:
        deciding = next((line["check"] for line in each.get("lines", ()) if line["deciding"]), "")
        if deciding == "code" and "code_recognised" in each:
            out.print(f"      {_UNRECOGNISED[each['code_recognised'], each['distributions_recognised']]}")
        if not each.get("publishers"):
            out.print("      Tiers 2 and 3 need a publisher: comity coalition upgrade --publisher MEMBER")
        elif each["type"] == "software" and each["tier"]:
            out.print("      Tiers 2 and 3 need a device: set COMITY_ATTESTER, as docs/attestation.md says.")
        elif deciding in ("code", "lock", "platform"):
            out.print(f"      {' or '.join(each['publishers'])} can recognise it, at its own node:")
            out.print(f"        comity reference publish --from-intent {asked['intent']}")


def _say_work(out: Console, each: ReasonIntent, found: Reasons, *, has_failed: bool) -> None:
    """Print which work began under the permit, and which versions were made."""
    for row in each["work"]:
        last = f"...{row['last']}" if row["last"] else ""
        at = f"@{row['partition']}{last}" if row["partition"] else ""
        newest = ", the newest" if row["record"] == found["actuation"] else ""
        if row["kind"] == "start":
            out.print(f"  started: {row['asset']}{at}, attempt {row['attempt']}, {when(row['at'])}")
        else:
            out.print(
                f"  {str(row['state']).replace('_', ' ')}: {row['asset']}{at}, {short(row['record'])},"
                f" {when(row['at'])}{newest}"
            )
            for cause in row["discarded"]:
                say_term(out, "  discarded, because", cause, "", _OF_DISCARDS, each["intent"])
            # The marks of the version that the answer begins with are printed there.
            for mark in row["marks"] if row["record"] != found["actuation"] else ():
                out.print(f"    marked: {mark['message']}")
            if row["wrong"] is not None and found["wrong"] != row["wrong"]:
                out.print(f"    {row['wrong']['message']}")
                _say_why_wrong(out, row["wrong"], "    ")
    if _is_unfinished(each) and not each["intent"]["stopped"]:
        out.print(
            "  no result is recorded: the step failed, for the reason above"
            if has_failed
            else "  no result is recorded yet; if the run has ended, correct the error in its log, and run the"
            " step again"
        )
    decided = each["decision"]
    if decided is None or decided["kind"] != "permit" or each["work"] or each["intent"]["stopped"]:
        return
    if each["intent"]["standing"] in STANDINGS_OPEN:
        return
    over = found["now"] >= decided["expires"]
    out.print(
        "  nothing was begun under this permit that is known here"
        + (
            "; it has ended, and the step asks again when it runs"
            if over
            else f"; it holds until {when(decided['expires'])}"
        )
    )
