"""Describes causes, obligations, and deferred steps' unmet requirements in an audit report's fixed phrases.

Commands use `comity.node.messages` for the same purpose. Reports must not, because those messages change between
releases.
"""

from __future__ import annotations

from collections.abc import Mapping

from comity.node.audit.wording import Wording
from comity.node.messages.coded_reasons import ROWS_BY_MISSING
from comity.node.messages.escaping import escape_inline
from comity.protocol.bodies.outcome import Cause, Need, Obligation
from comity.protocol.decision_inputs.value_obligations import (
    COARSER,
    FIXED,
    PSEUDONYM,
    SHARED,
    VALUE_OBLIGATIONS,
    Parameters,
    get_grace_period_days,
    parse_obligation_option,
    resolve_obligation_columns,
)
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.name_escaping import unescape_asset_names, unescape_column_name


def describe_report_reason(
    wording: Wording, reason: Cause | Need | Obligation, by_rule: Mapping[str, str]
) -> str:
    """Describe a cause, an obligation, or a deferred step's unmet requirement for an audit report.

    The result is a sentence with a label that says which of the three it is. If no sentence is defined for the reason
    code, the code itself is used.

    Args:
        by_rule: the policies' own messages, by rule ID. They take precedence over the message for a cause code.
    """
    if isinstance(reason, Cause):
        label = "cause"
        text = (_describe_cause(wording, reason, by_rule) or reason.code.replace("_", " ")).rstrip(".")
        text = wording("term.rule", text=text, rule=reason.rule) if reason.rule else text
    elif isinstance(reason, Need):
        label = "need"
        text = unescape_asset_names(_describe_need(wording, reason))
    else:
        label = "obligation"
        text = unescape_asset_names(_describe_obligation(wording, reason))
    return wording(f"term.{label}", text=(text or reason.code).rstrip("."))


def _describe_cause(wording: Wording, cause: Cause, by_rule: Mapping[str, str]) -> str:
    text = "" if cause.code == ROWS_BY_MISSING else by_rule.get(cause.rule, "")
    if not text:
        template = wording.sections["cause"].get(cause.code, "")
        text = _fill_template(template, cause.parameters)
        subject = _describe_subject(wording, cause.parameters) if text and "{asset}" not in template else ""
        text = unescape_asset_names(f"{text} ({subject})" if subject else text)
    if "column_classes" not in cause.parameters:
        return text
    classes, assets = (
        str(cause.parameters.get(name, "")).split(",") for name in ("column_classes", "classed_in")
    )
    origins = ", ".join(escape_inline(unescape_asset_names(asset)) for asset in assets if asset)
    return wording(
        "term.class_origins",
        text=text or wording("term.forbidden_columns"),
        classes=", ".join(map(escape_inline, classes)),
        origins=origins or wording("term.inputs"),
    )


def _describe_subject(wording: Wording, parameters: Parameters) -> str:
    """Describe what a cause is about, for an audit report: the asset version and the name of the check, if any."""
    escaped = {name: escape_inline(str(value)) for name, value in parameters.items()}
    slot = escaped.get("asset", "") + (f"@{escaped['partition']}" if escaped.get("partition") else "")
    generation = (
        wording("term.generation", generation=escaped["generation"]) if "generation" in escaped else ""
    )
    check = wording("term.check", check=escaped["check"]) if "check" in escaped else ""
    return ", ".join(filter(None, (slot, generation, check)))


def _describe_need(wording: Wording, need: Need) -> str:
    text = _fill_template(wording.sections["need"].get(need.code, ""), need.parameters)
    phrases = wording.sections["term"]
    reviewer = "".join(
        _fill_template(phrases[name], need.parameters) for name in ("reviewer_member", "reviewer_class")
    )
    return text + wording("term.reviewer") + reviewer if reviewer and need.code == "code_review" else text


def _describe_obligation(wording: Wording, obligation: Obligation) -> str:
    code = obligation.code
    template = wording.sections["obligation"].get(obligation.code, "")
    parameters = {
        name: unescape_column_name(value)
        if name in ("column", "distinct") and isinstance(value, str)
        else value
        for name, value in obligation.parameters.items()
    }
    if code in VALUE_OBLIGATIONS:
        return escape_inline(_describe_value_obligation(wording, code, parameters))
    if code == "min_group_rows" and "columns" in parameters:
        parameters["column"] = wording("term.both_columns").join(resolve_obligation_columns(parameters))
    if code == "min_group_rows" and "distinct" in parameters:
        template = wording.sections["term"]["min_group_people"]
    return _fill_template(template, parameters)


def _describe_value_obligation(wording: Wording, code: str, parameters: Parameters) -> str:
    try:
        method, amount = parse_obligation_option(code, parameters)
    except DecodeError:
        return ""
    columns = ", ".join(resolve_obligation_columns(parameters)) or wording(
        "value.class_columns", name=parameters["class"]
    )
    days = get_grace_period_days(code, parameters)
    period = "" if days is None else wording("value.period", count=days)
    variants = {
        FIXED: code if method else "empty",
        PSEUDONYM: "shared_pseudonym" if amount == SHARED else code,
        COARSER: method,
    }
    return wording(f"value.{variants.get(code, code)}", columns=columns, amount=amount, period=period)


def _fill_template(template: str, parameters: Parameters) -> str:
    """Fill in a message template, or return an empty string if `parameters` lacks a value that it needs."""
    try:
        return template.format_map({name: escape_inline(str(value)) for name, value in parameters.items()})
    except KeyError:
        return ""
