"""Says whether a record is revoked, suspended, expired or replaced, and which members acknowledged a revocation.

Functions of the core.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from comity.attestation.authority.findings import short
from comity.attestation.judgement.adverse import is_mark, says_out_of_date, takes_back
from comity.attestation.judgement.reporting_rights import credentials_above
from comity.attestation.machines.acknowledger import acknowledging_members
from comity.attestation.machines.invalidation import adverse_effects
from comity.attestation.machines.records_for_ask import chain_of
from comity.node.client.plain_values import plain
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Actuation, Intent, Observation
from comity.protocol.bodies.governance import Credential, Suspension
from comity.protocol.deciding.vouchers import Voucher
from comity.protocol.writing.toml_values import date_of
from comity.protocol.writing.verified import AnyRecord, VerifiedRecord, is_a

if TYPE_CHECKING:
    from comity.node.client.governance_answers import CredentialState, RevocationEntry, RevokedRecord
    from comity.node.client.version_answers import AuthorityMark

MARKS_MAX: Final = 16
"""Marks of one actuation that are shown at most. A chain has at most eight links, and one mark for each is enough."""


def state_of(core: CoalitionCore, target: AnyRecord) -> str:
    """`revoked`, `suspended`, or empty if nobody who is allowed to has taken the record back.

    After a restore, a credential also has the state of its counterparts in the other coalitions.
    """
    links, now = credentials_above([target], core.holdings.get), core.clock.now()
    adverse = core.holdings.adverse_about({target.id})
    kinds = {record.header.kind for record in adverse if takes_back(record, target, links, now)}
    if not kinds and is_a(target, Credential):
        return core.restored.state_of(target)
    return "revoked" if "revocation" in kinds else "suspended" if kinds else ""


def marks_of(core: CoalitionCore, intent: VerifiedRecord[Intent], *signed: AnyRecord) -> list[AuthorityMark]:
    """The marks of a version: what was taken back of the authority behind it, and which of its inputs were found wrong.

    The authority consists of the credentials of the intent and the certificates of the keys.
    The next decision on the version's use is made with knowledge of the marks. An input that was found wrong has a
    row of the kind `observation`. `compromised_since` is 0 if the revocation names no such time.
    """
    holdings = core.holdings
    wanted: list[bytes | None] = [intent.body.credential, *(record.authority for record in (intent, *signed))]
    under = {r.id: r for i in wanted if (r := holdings.get(i)) is not None}
    under |= credentials_above(list(under.values()), holdings.get)
    rows: list[AuthorityMark] = []
    for target in (under[i] for i in sorted(under)):
        rows.extend(
            _mark(revocation, target.id.hex(), target.header.kind)
            for revocation in holdings.adverse_about({target.id})
            if takes_back(revocation, target, under, None)
        )
    version = next((record for record in signed if is_a(record, Actuation)), None)
    is_spoken_of = version is not None and bool(holdings.adverse_about({version.id}))
    adverse = (
        adverse_effects(holdings, version, core.clock.now()) if version is not None and is_spoken_of else None
    )
    stays_valid = True
    if version is not None and adverse is not None:
        reports = holdings.get_all(adverse.ids if version.id in adverse.marked else (), Observation)
        marks = (report for report in reports if is_mark(report, version))
        rows += (_mark(mark, str(mark.body.parameters.get("input", "")), "actuation") for mark in marks)
        stays_valid = not adverse.against.get(version.id) and version.id not in adverse.struck
    if stays_valid:
        for row in rows:
            row["message"] += "; the version stays valid"
    return rows[:MARKS_MAX]


def _mark(record: AnyRecord, of: str, of_kind: str) -> AuthorityMark:
    """A mark, with a sentence that is the same wherever a version is shown."""
    since = getattr(record.body, "compromised_since", 0)
    return {
        "record": record.id.hex(),
        "kind": record.header.kind,
        "of": of,
        "of_kind": of_kind,
        "at": record.header.at,
        "compromised_since": since,
        "message": _mark_sentence(record, of, of_kind, since),
    }


def _mark_sentence(record: AnyRecord, of: str, of_kind: str, since: int) -> str:
    by, at = short(record.id), date_of(record.header.at)
    if record.header.kind == "observation":
        which = f"its input {of}" if of else "an input"
        state = "is out of date" if says_out_of_date(record.body) else "was invalidated or tainted"
        return f"{which} {state} (reported {at} in {by})"
    what = f"its {of_kind.replace('_', ' ')} {short(bytes.fromhex(of))}"
    stolen = f", its key counts as stolen since {date_of(since)}" if since else ""
    return f"{what} was withdrawn {at} by the {record.header.kind} {by}{stolen}"


def row_of(core: CoalitionCore, record: AnyRecord) -> RevocationEntry:
    """A revocation or suspension, and whether it is effective.

    `acknowledged` and `missing` are members; `quorum` is how many have to acknowledge it.
    """
    reach = acknowledging_members(core.holdings, record.id, core.clock.now())
    targets = [(subject, core.holdings.get(subject)) for subject in record.header.subject]
    # A member that never held a voucher does not acknowledge its revocation.
    ended = [is_a(held, Voucher) and held.body.not_after <= core.clock.now() for _, held in targets]
    return {
        "record": record.id.hex(),
        "kind": record.header.kind,
        "member": record.member,
        "at": record.header.at,
        "reason": plain(record.body).get("reason", ""),
        "until": record.body.until if isinstance(record.body, Suspension) else None,
        "takes_back": [_target(core, record, subject, target) for subject, target in targets],
        "acknowledged": list(reach.acknowledged),
        "missing": list(reach.missing),
        "quorum": reach.quorum,
        "effective": reach.effective or ended == [True],
    }


def _target(
    core: CoalitionCore, record: AnyRecord, subject: bytes, target: AnyRecord | None
) -> RevokedRecord:
    if target is None:
        return {"record": subject.hex(), "kind": "", "subject": "", "counts": False}
    links = credentials_above([target], core.holdings.get)
    return {
        "record": subject.hex(),
        "kind": target.header.kind,
        "subject": str(
            getattr(target.body, "subject", getattr(target.body, "node", getattr(target.body, "table", "")))
        ),
        "counts": takes_back(record, target, links, core.clock.now()),
    }


def credential_state(
    core: CoalitionCore, record: VerifiedRecord[Credential], replaced: Mapping[bytes, int], now: int
) -> CredentialState:
    """The state of a credential. `replaced` comes from `replaced_since`, and counts only if nothing has ended it."""
    since = replaced.get(record.id, 0)
    since = since if since <= now else 0
    state = _why_ended(core, record, now)
    if not state:
        state = "not yet" if now < record.body.not_before else "replaced" if since else "in force"
    return {"state": state, "replaced_at": since}


def replaced_since(core: CoalitionCore, now: int) -> dict[bytes, int]:
    """Since when credentials are replaced, by their ids. The time may be after `now`.

    A credential is replaced if another one of the same subject continues it, directly or through others. If the newest
    of them does not count any more, it replaces nothing.
    """
    since: dict[bytes, int] = {}
    for record in core.holdings.every(Credential):
        if not record.body.previous or _why_ended(core, record, now):
            continue
        later = record
        while (
            before := core.holdings.get(later.body.previous, Credential)
        ) is not None and before.id not in since:
            if (before.member, before.body.subject) != (later.member, later.body.subject):
                break
            since[before.id] = max(later.header.at, later.body.not_before)
            later = before
    return since


def _why_ended(core: CoalitionCore, record: VerifiedRecord[Credential], now: int) -> str:
    """`revoked`, `suspended`, `expired` or `void`; empty if the credential counts, or will count."""
    links = chain_of(record.id, core.holdings)
    if taken := next((state for link in links if (state := state_of(core, link))), ""):
        return taken
    if now >= record.body.not_after:
        return "expired"
    root = links[-1]
    is_rooted = root.header.key in core.holdings.epoch.organization_keys(root.member)
    return "" if is_rooted or root.authority is not None else "void"
