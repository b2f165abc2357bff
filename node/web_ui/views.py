"""The page's data for waiting and decided requests, one intent, explanations, and the choice of a coalition.

These are views of the local API, with the meaning of each code, and functions of the core.
"""

from __future__ import annotations

import base64
from collections.abc import Container, Iterable, Mapping
from typing import Any, Final, TypeAlias, cast

from comity.attestation.state_machines.pooling import tables_in_force
from comity.attestation.state_machines.releases import classes_for_version
from comity.node.client.coalition_choice import label
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.epoch_proposals import proposals
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import credentials_for, entitled, entitlements
from comity.node.derived_state.code_reviews import review_helps
from comity.node.derived_state.declined_approvals import classes_wanted
from comity.node.derived_state.held_run_signers import signable
from comity.node.derived_state.intent_status import inputs_shown, newest_decision
from comity.node.messages.catalog import pages
from comity.node.messages.commands import NEED_COALITION
from comity.node.messages.escaping import word
from comity.node.views import intents_and_decisions, waiting_list
from comity.node.views.invalidated_versions import own_wrong, wrong_version
from comity.node.views.paging import newest_stored
from comity.node.views.request_facts import request_facts
from comity.node.views.why import why
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW
from comity.protocol.serialization.verified import is_a, is_decision

Json: TypeAlias = Any

DECIDED_MAX: Final = 50
"""Decisions in one listing of the page: as many as a person looks through."""
INPUTS_MAX: Final = 8
"""Inputs that are looked up for one row of a listing. There are up to 200 rows, and each input has to be verified."""
WRONG_MAX: Final = 20
"""Own versions that were found wrong and are shown beside the waiting intents: the last ones. The metrics count
more."""
_FAMILIES: Final = frozenset({"cause", "need", "obligation", "decline", "node", "bridge"})
"""The families of codes that the page shows."""


def waiting(core: CoalitionCore, public: str) -> Json:
    """Return the things that wait in all coalitions of the node, with the meaning of each code.

    If an intent waits for an approval, its row says whether it waits for the person with the key: their approval would
    help, and they have not declined. It also says whether the person can put their name to the run that waits. The
    answer also has own versions that were found wrong, as long as no newer version replaces them, and the proposals of
    another epoch that are open; both are of the coalition that is shown. `count` is the number of all that wait.

    Args:
        public: the person's public key; empty if the browser has none.

    Raises:
        Refused: `form_invalid`.
    """
    rows, count, listed = list[Json](), 0, set[str]()
    for coalition in dict.fromkeys((core, *core.coalitions.present())):
        # Held runs, and the copies of a version, are known in several coalitions.
        new = [
            row for row in waiting_list.everything(coalition) if row["intent"] or _work_key(row) not in listed
        ]
        listed |= {_work_key(row) for row in new if not row["intent"]}
        count += len(new)
        where = {
            "coalition": coalition.name if core.coalitions.are_several else "",
            "elsewhere": coalition is not core,
        }
        rows += [
            row | where for row in _for_person(coalition, waiting_list.shortened(coalition, new), public)
        ]
    proposed = [proposal for proposal in proposals(core) if proposal["state"] in ("signing", "ballot")]
    answer = {"rows": rows, "count": count, "proposals": proposed, "codes": codes_in(rows)}
    return (
        answer
        | _wrong_versions(core)
        | _member_and_time(core)
        | {"has_tables": bool(tables_in_force(core.holdings))}
    )


def _work_key(row: Json) -> str:
    return str((row["run"], row["step"], row["assets"], row["needs"]))


def _for_person(core: CoalitionCore, rows: list[Any], public: str) -> list[Json]:
    """Add to the rows of one coalition what the person with a key can do."""
    credentials = credentials_for(core, public) if public else []
    people = {credential.body.subject for credential in credentials}
    governance, now = core.holdings.governance(), core.clock.now()
    for row in rows:
        version = core.holdings.get(bytes.fromhex(row.get("version", "")), MaterializationRecord)
        if version is not None and governance is not None:
            held = set[str]()
            for credential in credentials:
                held.update(classes_for_version(core.holdings, governance, credential.id, version, now))
            row["may"] = any(need["parameters"]["class"] in held for need in row["needs"])
        record = core.holdings.get(bytes.fromhex(row["intent"]), Intent)
        if record is None:
            continue
        row.update(_requester_kind(core, record.body), reads=_classes_read(core, record.body))
        wanted = classes_wanted(row["needs"])
        if public and wanted:
            helps, row["why"] = entitled(core, record, credentials, wanted)
            row["may"] = helps and not _has_declined(people, row)
        if any(need["code"] == CODE_REVIEW for need in row["needs"]):
            row["reviews"] = any(review_helps(core, record, credential.id) for credential in credentials)
        ticket: Json = signable(core, record, row["needs"], public)
        row["signs"] = ticket is not None and any(not signer["why"] for signer in ticket["signers"])
    return rows


def _has_declined(people: Container[str], row: Json) -> bool:
    return any(
        cause["code"] == "approval_declined" and cause["parameters"]["subject"] in people
        for cause in row["causes"]
    )


def _classes_read(core: CoalitionCore, intent: Intent) -> list[str]:
    """Return the data classes of an intent's first inputs, and of its crossings."""
    inputs = inputs_shown(core, intent, INPUTS_MAX).values()
    of_inputs = (name for row in inputs for name in row.get("data_classes", ()))
    crossings = (crossing for group in intent.classes for crossing in group.crossings)
    return sorted({*of_inputs, *(name for crossing in crossings for name in crossing.state.data_classes)})


def _requester_kind(core: CoalitionCore, intent: Intent) -> Json:
    """Return whether a person, an agent or an automation asks, by its credential; empty if that is not held."""
    credential = core.holdings.get(intent.credential, Credential)
    if credential is None or credential.body.subject != intent.requester:
        return {"requester_kind": ""}
    return {"requester_kind": credential.body.subject_kind}


def _wrong_versions(core: CoalitionCore) -> dict[str, Any]:
    newest = [version.actuation for version in own_wrong(core) if version.newest]
    records = (core.holdings.get(actuation) for actuation in newest[:WRONG_MAX])
    explained = (wrong_version(core, record) for record in records if record is not None)
    rows = [row for row in explained if row is not None]
    return {"wrong": rows, "wrong_more": max(0, len(newest) - WRONG_MAX)}


def decided(core: CoalitionCore) -> Json:
    """Return the newest decisions, and whether there are older ones."""
    # Each member has a fair share of the rows, so one row more is not simply the oldest.
    older = len(newest_stored(core, ("permit", "refusal"), DECIDED_MAX + 1)) > DECIDED_MAX
    return {"rows": intents_and_decisions.decisions(core, DECIDED_MAX), "older": older} | _member_and_time(
        core
    )


def told(core: CoalitionCore, name: str) -> Json:
    """Explain a run, an asset or anything with an id, as `comity why` does.

    Raises:
        Refused: as `why`.
    """
    explanation = why(core, name)
    for request in cast("list[Any]", explanation["intents"]):
        asked = core.holdings.get(bytes.fromhex(request["intent"]["intent"]), Intent)
        request["intent"] |= _requester_kind(core, asked.body) if asked is not None else {}
    return explanation | {"codes": codes_in(explanation)} | _member_and_time(core)


def votes_missing(core: CoalitionCore, name: str) -> tuple[bytes, ...]:
    """Return the votes of a decision that are not held here.

    The id names the decision, or an intent, whose newest decision is then used.
    """
    try:
        named = core.holdings.get(bytes.fromhex(name))
    except ValueError:
        return ()
    if is_a(named, Intent):
        named = newest_decision(core, named)
    if not is_decision(named):
        return ()
    held = core.store.holds(named.body.votes)
    return tuple(vote for vote in named.body.votes if vote not in held)


def intent(core: CoalitionCore, intent_id: bytes, public: str) -> Json:
    """Return one intent for a person who may approve it.

    The answer has the record as it was signed, what else the node knows of it, and whether a key's approval would help.

    Args:
        public: the person's public key; empty if the browser has none.

    Raises:
        Refused: `not_found`, `form_invalid`.
    """
    shown = intents_and_decisions.intent(core, intent_id)
    asked = core.holdings.get(intent_id, Intent)
    if asked is None:
        raise RequestRefusedError(
            "not_found", f"This node has no intent with the ID {intent_id.hex()[:16]}.", 404
        )
    # Approvals that were withdrawn or have expired are needed again, even before the members are asked again.
    ended = (row for row in shown["approvals"] if row["state"] in ("withdrawn", "expired"))
    wanted = classes_wanted(shown.get("needs", ())).union(*(row["classes"] for row in ended))
    details: dict[str, Any] = {
        "record": base64.b64encode(asked.record.encoded()).decode(),
        "facts": request_facts(core, intent_id),
        "wanted": sorted(wanted),
        "entitlements": entitlements(core, asked, public, wanted) if public else [],
        "signing": signable(core, asked, shown.get("needs", ()), public),
        "codes": codes_in(shown),
    }
    return shown | _requester_kind(core, asked.body) | details | _member_and_time(core)


def _member_and_time(core: CoalitionCore) -> dict[str, Any]:
    return {"member": core.identity.member, "now": core.clock.now()}


def codes_in(value: Any) -> dict[str, Json]:
    """Return the texts for each of Comity's own codes in a view, one for each family that has the code."""
    codes = {code for code in _codes(value) if code in pages()}
    return {
        code: [
            {
                "family": page.family,
                "effect": page.effect,
                "meaning": page.meaning,
                "who": page.who,
                "how": page.how,
                "commands": list(page.commands),
            }
            for page in pages()[code]
            if page.family in _FAMILIES
        ]
        for code in sorted(codes)
    }


def _codes(value: Any) -> Iterable[str]:
    """Yield every code in a view: of causes, needs, obligations, stopped steps, and members who gave no vote."""
    if isinstance(value, Mapping):
        held = cast("Mapping[str, Any]", value)
        if isinstance(held.get("code"), str):
            yield held["code"]
        if isinstance(held.get("codes"), list):
            yield from held["codes"]
        if isinstance(held.get("votes"), Mapping):
            yield from (word for word in held["votes"].values() if isinstance(word, str))
        for part in held.values():
            yield from _codes(part)
    elif isinstance(value, list | tuple):
        for part in cast("list[Any]", value):
            yield from _codes(part)


def credentials_elsewhere(core: CoalitionCore, public: str) -> Json:
    """Return the node's other coalitions in which a key has a credential."""
    others = (other for other in core.coalitions.beside(core) if credentials_for(other, public))
    return [{"name": other.name, "coalition": other.coalition.hex()} for other in others]


def coalitions(core: CoalitionCore) -> Json:
    """Return the coalitions to choose from, each with the number of things that wait in it. Empty if there is one.

    `option` is the value of `--coalition` for it, and `commands` are those that need this option.
    """
    belongings = [other.coalitions.belonging(other) for other in core.coalitions]
    return [
        {
            "name": other.name,
            "coalition": other.coalition.hex(),
            "option": word(label(other.coalitions.belonging(other), belongings)),
            "commands": sorted(NEED_COALITION),
            "shown": other is core,
            "waiting": len(waiting_list.everything(other)),
        }
        for other in (core.coalitions if core.coalitions.are_several else ())
    ]
