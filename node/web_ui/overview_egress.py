"""Builds the overview's answer to what personal data left the organization, to whom, and who allowed it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Hashable, Mapping
from dataclasses import asdict
from functools import cache
from typing import Any, Final, NamedTuple, TypeAlias

from comity.attestation.authority.epochs import list_epoch_signers
from comity.node.coalition.personal_column_names import list_possibly_personal_columns
from comity.node.core.control_records import iter_control_records
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.audit_mode_records import parse_audit_mode_records
from comity.node.derived_state.disclosure_rules import BASES, RecipientName, get_basis
from comity.node.derived_state.listing_quotas import select_round_robin
from comity.node.derived_state.share_grants import list_recipient_changes
from comity.node.views.outflow import Egress, EgressHistory, EgressPath
from comity.node.views.version_disclosures import Authorization, Contents, describe_columns
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM, REPLACEMENT_LABELS

AUTHORIZATIONS_MAX: Final = 20
"""The number of different combinations of policy versions and approvers in one row. Audit reports list all of them."""
ROWS_PER_BATCH: Final = 20

_GroupKey: TypeAlias = tuple[EgressPath, Contents, bool, RecipientName | None]
"""A route, what was sent by it, whether that is confirmed, and the recipient of a delivery."""


class _Detail(NamedTuple):
    """A row of the JSON, with the keys of the events that it counts."""

    row: dict[str, Any]
    events: set[Hashable]


def build_egress_tables(
    core: CoalitionCore, found: Mapping[Egress, EgressHistory], limit: int
) -> Generator[None, None, dict[str, Any]]:
    """Return the overview's fields for data that left. Both tables are sorted newest first.

    `left` has up to `limit` rows. An asset gets another row whenever its columns or its recipient changed, so that a
    stricter policy doesn't hide what was exported earlier. `disclosures` has a row for every recipient and asset,
    which summarizes all of those rows, including the ones beyond the limit.
    """
    groups = defaultdict[_GroupKey, list[Egress]](list)
    for egress in sorted(found, key=lambda egress: (-found[egress].at, egress.path)):
        groups[egress.path, egress.disclosure.contents, egress.is_confirmed, egress.recipient].append(egress)
    copied = {(path, contents) for path, contents, *_ in groups if path.how == "copy"}
    copied_assets = {(path.asset, contents) for path, contents in copied}
    describe_authorization = cache(_describe_authorization)
    details = list[_Detail]()
    for (path, contents, *_), group in groups.items():
        # A partner's use adds nothing to the fact that it has a copy.
        if path.how == "use" and (path._replace(how="copy"), contents) in copied:
            continue
        events = set[Hashable]().union(*(found[egress].events for egress in group))
        row = _describe_group(core, group, found, describe_authorization)
        row |= {"times": len(events), "is_copied": (path.asset, contents) in copied_assets}
        details.append(_Detail(row, events))
        if len(details) % ROWS_PER_BATCH == 0:
            yield
    listed = select_round_robin(range(len(details)), lambda index: details[index].row["to"], limit)
    disclosures = _group_by_recipient(details, set(listed))
    return {
        "disclosures": disclosures,
        "disclosures_count": len(disclosures),
        "left": [details[index].row for index in sorted(listed)],
        "left_count": len(details),
    }


def _describe_group(
    core: CoalitionCore,
    group: list[Egress],
    found: Mapping[Egress, EgressHistory],
    describe_authorization: Callable[[Authorization], object],
) -> dict[str, Any]:
    """Describe disclosures, given newest first, that differ only in who allowed them and in their sources."""
    latest = group[0]
    path = latest.path
    contents = latest.disclosure.contents
    allowed = [
        {
            "at": found[egress].at,
            "record": found[egress].record.hex(),
            "policies": list(map(describe_authorization, egress.disclosure.authorizations)),
            "copy_approved_by": egress.copy_approved_by,
            "granted": _list_grants(egress, found[egress].at) if egress.is_fetched else [],
        }
        for egress in group[:AUTHORIZATIONS_MAX]
    ]
    recipients = sorted(contents.declared_recipients) if path.how == "export" else []
    is_own_record = path.how not in ("use", "forward", "extract")
    return {
        **path._asdict(),
        **describe_columns(core, contents.read_from or path.asset, contents),
        "at": found[latest].at,
        "basis": get_basis(path.how, is_own_record=is_own_record, has_declared_recipient=bool(recipients)),
        "via": latest.via,
        "derived_from": sorted({asset for egress in group for asset in egress.derived_from}),
        "is_confirmed": latest.is_confirmed,
        "declared_recipients": recipients,
        "recipient": latest.recipient._asdict() if latest.recipient else None,
        "is_adopted": contents.is_adopted,
        "is_sealed": contents.is_sealed,
        "unclassified_sources": sorted(contents.unclassified_sources),
        "read_from": contents.read_from,
        "allowed": allowed,
        "allowed_count": len(group),
    }


def _list_grants(copy: Egress, until: int) -> list[dict[str, Any]] | None:
    """List the changes to the recipient's access before a copy, or return `None` if the share predates such records."""
    grants = list[dict[str, Any]]()
    is_known = True
    for authorization in copy.disclosure.authorizations:
        changes = list_recipient_changes(authorization.core, copy.path.asset, copy.path.to, until)
        is_known = is_known and changes is not None
        grants += map(asdict, changes or ())
    return sorted(grants, key=lambda grant: grant["at"]) if grants or is_known else None


def _group_by_recipient(details: list[_Detail], listed: set[int]) -> list[dict[str, Any]]:
    """Combine rows, given newest first, into one row for each recipient and asset.

    Each result includes its newest row, and the others whose indices are in `listed`.
    """
    groups = defaultdict[tuple[str, str, str, str], list[int]](list)
    for index, (row, _) in enumerate(details):
        for kind, name, key in _list_recipients(row):
            groups[name, kind, key, row["asset"]].append(index)
    disclosures = list[dict[str, Any]]()
    for (recipient, kind, key, asset), indices in groups.items():
        disclosures.append(
            {
                "recipient": recipient,
                "recipient_kind": kind,
                "recipient_key": key,
                "asset": asset,
                **_summarize([details[index] for index in indices]),
                "details": [
                    details[index].row for index in indices if index in listed or index == indices[0]
                ],
                "details_count": len(indices),
            }
        )
    return sorted(disclosures, key=lambda disclosure: -disclosure["at"])


def _list_recipients(detail: dict[str, Any]) -> list[tuple[str, str, str]]:
    """Return the kind, name, and key in `recipients.toml` of each of a row's recipients."""
    # A restore can lose a delivery's destination, which leaves its recipient without a name.
    if (recipient := detail["recipient"]) and recipient["name"]:
        return [(recipient["kind"], recipient["name"], recipient["key"])]
    if detail["declared_recipients"]:
        return [("declared", name, "") for name in detail["declared_recipients"]]
    if not detail["to"]:
        return [("unknown", "", "")]
    return [("agent" if detail["how"] in ("agent", "extract") else "partner", detail["to"], "")]


def _list_replaced_personal_columns(row: dict[str, Any]) -> list[str]:
    """List the replaced columns that concern people. A pseudonym always does, whereas a masked price doesn't."""
    suspected = list_possibly_personal_columns(row["asset"], list(row["replaced"]))
    impersonal = set(row["unclassified_sources"]).difference(row["classed"], suspected)
    return [
        name
        for name, labels in row["replaced"].items()
        if name not in impersonal or REPLACEMENT_LABELS[PSEUDONYM] in labels
    ]


def _summarize(details: list[_Detail]) -> dict[str, Any]:
    # A confirmed disclosure's summary omits steps that may not have started, but not files that may have arrived.
    counted = [
        each for each in details if each.row["is_confirmed"] or each.row["how"] == "delivery"
    ] or details
    rows = [detail.row for detail in counted]
    # A key opens a copy, and isn't a transfer of its own.
    transfers = [detail for detail in counted if detail.row["how"] != "key"] or counted
    personal = set[str]()
    replaced = set[str]()
    guessed = set[str]()
    sources = set[str]()
    for row in rows:
        personal.update(row["classed"].keys() - row["replaced"].keys())
        replaced.update(_list_replaced_personal_columns(row))
        guessed.update(row["guessed"])
        sources.update(row["derived_from"])
    is_unknown = any(not row["columns"] and row["how"] != "answer" for row in rows)
    states = {
        "unmasked": personal,
        "unknown": is_unknown,
        "possible_pii": guessed,
        "replaced": replaced,
        "none": True,
    }
    deliveries = [detail for detail in counted if detail.row["how"] == "delivery"]
    return {
        "how": sorted({row["how"] for row in rows}),
        "basis": min((row["basis"] for row in rows), key=BASES.index),
        "is_confirmed": any(row["is_confirmed"] for row in rows),
        "is_sealed": all(row["is_sealed"] for row in rows),
        "via": next((row["via"] for row in rows if row["via"]), ""),
        "derived_from": sorted(sources),
        "personal": next(state for state, applies in states.items() if applies),
        "personal_columns": sorted(personal),
        "replaced_columns": sorted(replaced),
        "possible_pii_columns": sorted(guessed),
        "destinations": sorted({detail.row["to"] for detail in deliveries}),
        "times": _count_events(transfers),
        "unconfirmed_times": _count_events([each for each in deliveries if not each.row["is_confirmed"]]),
        "at": rows[0]["at"],
    }


def _count_events(details: list[_Detail]) -> int:
    return len(set[Hashable]().union(*(detail.events for detail in details)))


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
