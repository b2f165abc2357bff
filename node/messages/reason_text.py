"""Fills in the sentence of a cause, need or obligation, and words standings and why an approval does not count.

Programs read code and parameters; nothing is ever parsed from these words. The sentences are in causes.json. A code of
a policy has no sentence here and is shown as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from comity.node.client.reason_schemas import CodedReason, ParameterValue
from comity.node.messages.catalog import CatalogEntry, page_for
from comity.node.messages.escaping import visible_word, word
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS, columns_of, in_words
from comity.protocol.serialization.name_escaping import column_as_written

Parameters = Mapping[str, ParameterValue]

STANDINGS: Final = {
    "seen": "a partner submitted this intent, and this node has not received a decision for it",
    "asking": "the members are voting",
    "deferred": "a requirement, such as an approval, has not been met yet",
    "held": "too few members have voted; the intent will resume automatically",
    "permitted": "a quorum of members granted a permit",
    "stopped": "the permit can no longer be used because the rules changed, a record that it depends on was withdrawn,"
    " or a later record invalidated it; rerun the step to request a new permit",
    "refused": "the members refused the intent, so the step will not run",
    "expired": "the intent was pending for too long, or was submitted before this node was restored",
    "withdrawn": "the requesting organization withdrew the intent before a decision was made",
    "unasked": "voting cannot start until a prerequisite is available, so the run is on hold",
}
"""The meaning of each standing. `stopped` is a permit under which nothing can begin any more."""

NOT_COUNTED: Final = {
    "another_intent": "it is for a different intent",
    "expired": "it has expired",
    "not_an_approval": "it was not signed with a person's own key and credential",
    "own_intent": "it was signed by the requester or by someone in the requester's delegation chain",
    "revoked": "it was revoked",
    "rivalled": "its author signed a conflicting record with the same serial number",
    "shown_something_else": "what the approver was shown does not match the request",
    "slot_twice": "its author signed a conflicting record for the same version",
    "superseded": "it has been replaced by a newer record",
    "suspended": "it is suspended",
    "withdrawn": "it was withdrawn, or the credential used to sign it was revoked",
}
"""The reasons why an approval or another record does not count, by code."""
_REVIEWER: Final = (" from {member}", " with the {class} authority class")
"""A rule may say either, both or neither of these about a review."""


def cause_sentence(code: str, parameters: Parameters) -> str:
    """Return the sentence of a cause. Empty if the code has no sentence, or if the sentence needs other parameters.

    If the sentence names no asset, the version and the check that it is about follow in parentheses.
    """
    page = page_for(code, "cause", "node")
    sentence = _filled(page.sentence, parameters) if page else ""
    about = _about(parameters) if page and sentence and "{asset}" not in page.sentence else ""
    return f"{sentence} ({about})" if about else sentence


def _about(parameters: Parameters) -> str:
    """Return the version and the check that the parameters name."""
    shown = {name: visible_word(str(value)) for name, value in parameters.items()}
    slot = shown.get("asset", "") + (f"@{shown['partition']}" if shown.get("partition") else "")
    generation = f"generation {shown['generation']}" if "generation" in shown else ""
    check = f"check {shown['check']}" if "check" in shown else ""
    return ", ".join(part for part in (slot, generation, check) if part)


def need_sentence(code: str, parameters: Parameters) -> str:
    """Return the sentence of a need, which says what is missing. Empty in the same cases as `cause_sentence`."""
    page = page_for(code, "need")
    whose = [_filled(template, parameters) for template in _REVIEWER if code == "code_review"]
    by = f" by someone{''.join(whose)}" if any(whose) else ""
    return _filled(page.sentence, parameters) + by if page else ""


def obligation_sentence(code: str, parameters: Parameters) -> str:
    """Return the sentence of an obligation: what the step must do. Empty in the same cases as `cause_sentence`."""
    page, parameters = page_for(code, "obligation"), with_columns_as_written(parameters)
    if code in VALUE_OBLIGATIONS:
        return visible_word(in_words(code, parameters))
    if code == "min_group_rows" and "columns" in parameters:
        parameters = {**parameters, "column": " and ".join(columns_of(parameters))}
    if code == "min_group_rows" and "distinct" in parameters:
        template = (
            "filter out groups with fewer than {rows} distinct individuals ({distinct}), grouped by {column}"
        )
        return _filled(template, parameters)
    return _filled(page.sentence, parameters) if page else ""


def with_columns_as_written(parameters: Parameters) -> dict[str, int | str]:
    """The parameters of an obligation, with the names that its columns have in the table."""
    return {
        name: column_as_written(value) if name in ("column", "distinct") and isinstance(value, str) else value
        for name, value in parameters.items()
    }


def deed_for(need: CodedReason, intent: str) -> str:
    """How to meet a need, in one line; empty if there is no general way.

    A voter has written the parameters. Each becomes one word of the shell, because people copy commands.
    """
    page = page_for(need.code, "need")
    deed = _filled(page.deed, {**need.parameters, "intent": intent}, word) if page else ""
    is_of_command = deed and need.code == "code_review" and need.parameters.get("of") == "command"
    return f"{deed} --file INTENT_FILE --command 'THE COMMAND'" if is_of_command else deed


TO_RECOGNISE: Final = (
    "no publisher has approved this code and its packages yet. Run it in a preview, then run:"
    " comity preview accept NAME"
)
"""How to meet the need of a higher tier if the context of the step was measured."""


def spelled(term: CodedReason) -> str:
    """A term for people: its sentence with its rule, or its code with the parameters."""
    return f"{term.message} [{term.rule}]" if term.message and term.rule else term.in_words()


def with_counting(obligation: CodedReason) -> str:
    """An obligation as in `spelled`. If it counts rows, that is said, because a row need not be a person."""
    if obligation.code == "min_group_rows" and "distinct" not in obligation.parameters:
        return f"{spelled(obligation)}; the threshold counts rows, not individuals"
    return spelled(obligation)


def with_columns(cause: CodedReason) -> str:
    """A cause as in `spelled`, with its columns. The sentence that a policy gives to a rule does not name them."""
    columns = str(cause.parameters.get("columns", ""))
    if not cause.message or not columns:
        # Without a sentence, the parameters are listed.
        return spelled(cause)
    return f"{spelled(cause)} (columns {', '.join(map(column_as_written, columns.split(',')))})"


def example_of(page: CatalogEntry) -> tuple[str, ...]:
    """The lines in which commands show a cause or a need of this code; none for other families."""
    parameters = dict(page.example)
    if page.family == "cause":
        term = CodedReason(page.code, parameters, message=cause_sentence(page.code, parameters))
        return (f"because {spelled(term)}",)
    if page.family == "need":
        term = CodedReason(page.code, parameters, message=need_sentence(page.code, parameters))
        deed = deed_for(term, "INTENT")
        return (f"needs {spelled(term)}", *((f"  {deed}",) if deed else ()))
    return ()


def _filled(template: str, parameters: Parameters, quoted: Callable[[str], str] = str) -> str:
    try:
        # Parameters are texts and integers of records: a format string is never taken from them.
        return template.format_map({n: quoted(visible_word(str(value))) for n, value in parameters.items()})
    except (KeyError, IndexError, ValueError):
        return ""
