"""Builds the overview's answer to what personal data left the organization, to whom, and who allowed it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Mapping
from functools import cache
from typing import Any, Final

from comity.attestation.authority.epochs import list_epoch_signers
from comity.node.coalition.personal_column_names import list_possibly_personal_columns
from comity.node.core.control_records import iter_control_records
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.audit_mode_records import parse_audit_mode_records
from comity.node.derived_state.disclosure_rules import BASES, get_basis
from comity.node.derived_state.listing_quotas import select_round_robin
from comity.node.views.outflow import Egress, EgressPath, LatestEgress
from comity.node.views.version_disclosures import Authorization, Contents, classify_columns, group_by_column
from comity.protocol.serialization.name_escaping import unescape_column_name

AUTHORIZATIONS_MAX: Final = 20
"""The number of different combinations of policy versions and approvers in one row. Audit reports list all of them."""
ROWS_PER_BATCH: Final = 20


def describe_columns(core: CoalitionCore, asset: str, contents: Contents) -> dict[str, Any]:
    """Describe a version's columns, with the classes that they had then or that any policy gives them now."""
    classes = set(contents.classes)
    for coalition in core.coalitions.list_active_cores():
        if (governance := coalition.record_set.get_governance()) is not None:
            classes |= classify_columns(governance, asset, contents.columns)
    names, classed = list(map(unescape_column_name, contents.columns)), group_by_column(classes)
    labeled = {name for name, _ in (*classes, *contents.replaced)}
    return {
        "classes": sorted(contents.data_classes),
        "classed": classed,
        "replaced": group_by_column(contents.replaced),
        "guessed": [name for name in list_possibly_personal_columns(asset, names) if name not in labeled],
        "columns": len(names),
    }


def build_egress_rows(
    core: CoalitionCore, found: Mapping[Egress, LatestEgress], limit: int
) -> Generator[None, None, tuple[list[dict[str, Any]], int]]:
    """Return up to `limit` rows, newest first, and the number of all rows.

    An asset gets another row whenever its columns or its recipient changed, so that a stricter policy doesn't hide what
    was exported earlier.
    """
    groups = defaultdict[tuple[EgressPath, Contents], list[Egress]](list)
    for egress in sorted(found, key=lambda egress: (-found[egress].at, egress.path)):
        groups[egress.path, egress.disclosure.contents].append(egress)
    copied = {(path.asset, contents) for path, contents in groups if path.how == "copy"}
    for path, contents in [key for key in groups if key[0].how == "copy"]:
        # A partner's use adds nothing to the fact that it has a copy.
        groups.pop((path._replace(how="use"), contents), None)
    listed = set(select_round_robin(list(groups), lambda key: key[0].to, limit))
    describe_authorization, rows = cache(_describe_authorization), list[dict[str, Any]]()
    for path, contents in filter(listed.__contains__, groups):
        group = groups[path, contents]
        allowed = [
            {
                "at": found[egress].at,
                "record": found[egress].record.hex(),
                "policies": list(map(describe_authorization, egress.disclosure.authorizations)),
                "copy_approved_by": egress.copy_approved_by,
            }
            for egress in group[:AUTHORIZATIONS_MAX]
        ]
        rows.append(
            {
                **path._asdict(),
                **describe_columns(core, contents.read_from or path.asset, contents),
                "at": found[group[0]].at,
                "basis": get_basis(path.how, has_declared_recipient=bool(contents.declared_recipients)),
                "times": len(group),
                "via": "",
                "derived_from": [],
                "is_confirmed": path.how != "use",
                "declared_recipients": sorted(contents.declared_recipients) if path.how == "export" else [],
                "is_adopted": contents.is_adopted,
                "is_copied": (path.asset, contents) in copied,
                "read_from": contents.read_from,
                "allowed": allowed,
                "allowed_count": len(group),
            }
        )
        if len(rows) % ROWS_PER_BATCH == 0:
            yield
    return rows, len(groups)


def group_by_recipient(details: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Combine rows, given newest first, into one row for each recipient and asset."""
    groups = defaultdict[tuple[str, str, str], list[dict[str, Any]]](list)
    for detail in details:
        for name in detail["declared_recipients"] or [detail["to"]]:
            groups[name, _get_recipient_kind(detail), detail["asset"]].append(detail)
    return [_summarize(*key, group) for key, group in groups.items()]


def _get_recipient_kind(detail: dict[str, Any]) -> str:
    if detail["declared_recipients"]:
        return "declared"
    if not detail["to"]:
        return "unknown"
    return {"agent": "agent", "delivery": "destination"}.get(detail["how"], "partner")


def _summarize(recipient: str, kind: str, asset: str, details: list[dict[str, Any]]) -> dict[str, Any]:
    personal, replaced, sources = set[str](), set[str](), set[str]()
    for detail in details:
        personal.update(detail["classed"].keys() - detail["replaced"].keys())
        replaced.update(detail["replaced"])
        sources.update(detail["derived_from"])
    is_unknown = any(not detail["columns"] and detail["how"] != "answer" for detail in details)
    return {
        "recipient": recipient,
        "recipient_kind": kind,
        "asset": asset,
        "how": sorted({detail["how"] for detail in details}),
        "basis": min((detail["basis"] for detail in details), key=BASES.index),
        "is_confirmed": any(detail["is_confirmed"] for detail in details),
        "via": next(filter(None, (detail["via"] for detail in details)), ""),
        "derived_from": sorted(sources),
        "personal": "unmasked"
        if personal
        else "unknown"
        if is_unknown
        else "replaced"
        if replaced
        else "none",
        "personal_columns": sorted(personal),
        "replaced_columns": sorted(replaced),
        "times": sum(detail["times"] for detail in details),
        "at": details[0]["at"],
        "details": details,
    }


def _describe_authorization(authorization: Authorization) -> dict[str, Any] | None:
    epochs = authorization.core.record_set.epochs
    if (epoch := epochs.get(authorization.epoch)) is None:
        return None
    previous = epochs.get(epoch.body.previous or b"", epoch)
    return {
        "shared_as": "" if epoch.has_single_member else authorization.core.name,
        "version": epoch.number,
        "date": epoch.body.started,
        "signers": list_epoch_signers(epoch.verified.record, (previous.body, epoch.body)),
        "approved_by": authorization.approved_by,
    }


def list_audit_mode_patterns(first: CoalitionCore, since: int) -> list[str]:
    """Return the asset patterns that have been in audit mode at any time from `since` on."""
    patterns = set(first.read_audit_mode().patterns)
    for core in first.coalitions:
        controls, in_period = list(iter_control_records(core.store, "audit_mode")), set[str]()
        modes = parse_audit_mode_records(body.parameters for _, _, body in controls)
        for (_, at, _), mode in zip(controls, modes, strict=True):
            if mode is not None:
                in_period = {*mode.patterns, *(in_period if at >= since else ())}
        patterns |= in_period
    return sorted(patterns)
