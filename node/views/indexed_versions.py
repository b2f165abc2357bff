"""The versions of this organization that hold decisions about single people, as their records describe them.

The list comes from the records and not from the indexes, so a lost index is noticed. These are functions of the core.
"""

from __future__ import annotations

from typing import Final, Literal

from comity.attestation.machines.invalidation import taken_back
from comity.node.client.subject_forms import DecisionInput, IndexedPage, IndexedVersion
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import crossed_into
from comity.node.core.heads import own_heads
from comity.node.facts.assets import asset_id
from comity.protocol.bodies.execution import Actuation, Intent
from comity.protocol.writing.verified import VerifiedRecord

PAGE_RECORDS: Final = 200
PAGE_INPUTS: Final = 2_000
"""A page ends after so many records, or after so many inputs. Other work of the node waits meanwhile."""


def indexed_page(core: CoalitionCore, asset: str, after: int) -> IndexedPage:
    """The versions with an index that were filed after a place, of one asset or of all."""
    wanted, inputs = asset_id(core, asset) if asset else "", 0
    versions: list[IndexedVersion] = []
    rows = core.store.versions_with_subjects(core.coalition, after, PAGE_RECORDS)
    for row in rows:
        made = core.holdings.get(row.id, Actuation) if row.member == core.identity.member else None
        if made is not None and wanted in ("", made.body.asset):
            versions.append(_version(core, made))
            inputs += len(versions[-1]["inputs"])
        if inputs > PAGE_INPUTS:
            return {"versions": versions, "next": row.place}
    return {"versions": versions, "next": rows[-1].place if len(rows) == PAGE_RECORDS else 0}


def _version(core: CoalitionCore, made: VerifiedRecord[Actuation]) -> IndexedVersion:
    body = made.body
    asked = core.holdings.get(body.intent, Intent)
    intent = asked.body if asked is not None else None
    crossed = (core.coalitions.versions_in(slot)[:1] for _, slot in crossed_into(core, made))
    return {
        **_named(made.id, made),
        "at": made.header.at,
        "realm": made.header.realm,
        "state": _state(core, made),
        "purpose": made.header.governance.purpose if made.header.governance is not None else "",
        "requester": intent.requester if intent is not None else "",
        "code": intent.code.digest.hex() if intent is not None else "",
        "permit": body.permit.hex(),
        "inputs": [
            *(_named(each, core.holdings.get(each, Actuation)) for each in body.inputs),
            *(_named(each.id, each) for found in crossed for _, each in found),
        ],
        "index": (body.subjects or b"").hex(),
    }


def _named(actuation: bytes, made: VerifiedRecord[Actuation] | None) -> DecisionInput:
    body = made.body if made is not None else None
    return {
        "actuation": actuation.hex(),
        "asset": body.asset if body else "",
        "partition": body.partition if body else "",
        "generation": body.generation if body else 0,
        "digest": body.content.digest.hex() if body and body.content.bound_by != "nothing" else "",
    }


def _state(
    core: CoalitionCore, made: VerifiedRecord[Actuation]
) -> Literal["current", "replaced", "rolled_back", "quarantined"]:
    if outcomes := taken_back(core.holdings, made):
        return "rolled_back" if "rolled_back" in outcomes else "quarantined"
    heads = own_heads(core, made.body.asset, made.body.partition, made.header.realm)
    return "current" if any(head.actuation == made.id for head in heads) else "replaced"
