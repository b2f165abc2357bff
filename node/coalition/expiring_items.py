"""Lists everything that ends: certificates, credentials, tokens, offers, consents, waivers, agreements, code reviews.

Functions of the core. `views/health.py` makes problems of them, `views/expiry_warnings.py` warns steps, and
`maintenance/expiry_renewal.py` signs successors.
"""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.reviews import is_statement
from comity.attestation.state_machines.node_certificates import is_rooted
from comity.attestation.state_machines.pooling import is_withdrawn, tables_in_force
from comity.attestation.state_machines.releases import MEMBER, RELEASED_TO, subject_of
from comity.attestation.state_machines.supporting_records import chain_of
from comity.node.client.expiry_schemas import MADE_TO_END_S, ExpiringItem, ExpiringItemKind
from comity.node.core.code_statements import has_statements, statements_for
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing_heads
from comity.node.derived_state.automation_credentials import last_automation, realm_under
from comity.node.derived_state.revocations import state_of
from comity.node.node_dir.expiry_dismissals import let_end
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import WorkerToken, list_tokens
from comity.node.store.queries import assets_below
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Transition
from comity.protocol.bodies.governance import (
    Credential,
    Endorsement,
    NodeCertificate,
    OwnerPolicy,
    PublicKey,
    ReferenceValues,
)
from comity.protocol.decision_inputs.code_reviews import AUTHORED, assets_of
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.records import Offer, terms_digest
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import assets_as_written
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a

GOVERNING: Final = (NodeCertificate, Credential, Transition, Offer, ReferenceValues, Endorsement)
"""The forms of governance records that have an end."""
SUBJECTS_KEPT_S: Final = 600
"""Seconds for which the assets and their code are not read again. That takes three records for each asset."""
STATEMENTS_LISTED_MAX: Final = 1_000
"""The organization's newest statements about code, which `comity renew` finds by their ids."""
_Revocations: TypeAlias = dict[tuple[PublicKey, str], int]
"""By key and realm: when one of its credentials was last revoked, in any coalition."""
_SUBJECT_KINDS: Final = ("agent", "automation", "person")


def own_endings(core: CoalitionCore, *, for_renewal: bool = False) -> list[ExpiringItem]:
    """The endings of this organization in a coalition, and of its assets' code, the earliest first.

    Args:
        for_renewal: whether each has its record, and reviews of other code are listed, too.
    """
    member, holdings = core.identity.member, core.holdings
    names = _subjects(core)
    records: list[AnyRecord] = [
        r for subject in names for r in holdings.about(subject) if _is_wanted(core, r)
    ]
    records += _newest_agreements(core)
    needed = {record.id.hex() for record in records}
    records += statements_for(core, "", STATEMENTS_LISTED_MAX, member) if for_renewal else ()
    endings = [
        ending if ending.id in needed else replace(ending, is_noticed=False)
        for ending in endings_among(core, records, names)
    ]
    endings += [*_governing_endings(core), *consent_endings(core, member), *recognition_endings(core)]
    if core.home is not None:
        home = NodeDirectory(core.home)
        endings += token_endings(home, member) if core in core.coalitions.present()[:1] else ()
        ignored = let_end(home)
        endings = [
            replace(ending, is_noticed=False) if ending.id in ignored else ending for ending in endings
        ]
    endings = [replace(ending, obstacle=_obstacle(core, ending)) for ending in endings]
    if for_renewal:
        endings = [_with_record(core, ending) for ending in endings]
    return sorted(endings, key=lambda ending: (ending.ends, ending.id))


def credential_ends(core: CoalitionCore, now: int) -> dict[str, int]:
    """The first end of a credential that somebody has to renew, by the kind of its subject; 0 if there is none.

    A credential counts after its end, too. A short one counts only when it is due, or an alert would begin at once.
    """
    kinds = {record.id.hex(): record.body.subject_kind for record in core.holdings.every(Credential)}
    ignored = let_end(NodeDirectory(core.home)) if core.home is not None else frozenset[str]()
    ends: dict[str, int] = dict.fromkeys(_SUBJECT_KINDS, 0)
    for ending in (ending for ending in _governing_endings(core) if ending.id in kinds):
        is_counted = ending.is_due(now) or ending.ends - ending.began >= 4 * MADE_TO_END_S
        if is_counted and ending.is_noticed and ending.id not in ignored:
            ends[kinds[ending.id]] = min(ends[kinds[ending.id]] or ending.ends, ending.ends)
    return ends


# Records

_kept_endings: Final[WeakKeyDictionary[CoalitionCore, tuple[object, list[ExpiringItem]]]] = (
    WeakKeyDictionary()
)


def _governing_endings(core: CoalitionCore) -> list[ExpiringItem]:
    """Those of the own governance records. They are kept for a minute, or until a coalition gets a record.

    A coalition has thousands of credentials after some years, and the status is asked for often.
    """
    stamp = core.clock.now() // 60, [len(other.holdings.state) for other in core.coalitions]
    if core not in _kept_endings or _kept_endings[core][0] != stamp:
        records = (record for form in GOVERNING for record in core.holdings.every(form))
        own = (record for record in records if record.member == core.identity.member)
        _kept_endings[core] = stamp, endings_among(core, own)
    return _kept_endings[core][1]


def endings_among(
    core: CoalitionCore, records: Iterable[AnyRecord], names: dict[bytes, str] | None = None
) -> list[ExpiringItem]:
    """The endings of the records that no other one of them succeeds. `names` has assets by their subjects."""
    groups = defaultdict[object, list[AnyRecord]](list)
    for record in {record.id: record for record in records if end_of(core, record)}.values():
        groups[record.member, record.header.kind, _terms(record)].append(record)
    lasts = [(last, group) for group in groups.values() if (last := _last_of(core, group)) is not None]
    standing, keys = [last for last, _ in lasts], cache(partial(_revoked_keys, core))
    continued = _continued(core, standing)
    newest = {_series(last): last.id for last, _ in sorted(lasts, key=lambda pair: _order(pair[0]))}
    endings: list[ExpiringItem] = []
    for last, group in lasts:
        ending = _ending(core, last, names or {})
        if last.id in continued or ending.is_made_to_end:
            continue
        if is_statement(last, 0) and _is_reviewed_again(core, last, standing, names or {}):
            continue
        if _was_ended_on_purpose(core, last, group, keys() if ending.ends <= core.clock.now() else {}):
            if ending.ends <= core.clock.now():
                continue
            ending = replace(ending, obstacle="its replacement was revoked. Sign a new one, or let it expire")
        endings.append(ending if newest[_series(last)] == last.id else replace(ending, is_noticed=False))
    return endings


def end_of(core: CoalitionCore, record: AnyRecord) -> int:
    """When a record stops counting, which a credential above it may decide; 0 if it is nothing to renew."""
    is_lasting = isinstance(record.body, GOVERNING) or is_statement(record, 0) or _is_agreement(record)
    end: int = getattr(record.body, "not_after", 0) if is_lasting else 0
    if not end or record.role != "subject":
        return end
    return min([end, *(link.body.not_after for link in chain_of(record.authority, core.holdings))])


def _is_agreement(record: AnyRecord) -> bool:
    """Whether a record agrees to copies of all versions of an asset."""
    if not is_a(record, Observation):
        return False
    return (record.body.claim, record.header.outcome, record.body.shown) == (RELEASED_TO, "approved", None)


def _terms(record: AnyRecord) -> object:
    """What a record has in common with its successors."""
    body: Any = record.body
    if isinstance(body, NodeCertificate):
        return body.node, body.key
    if isinstance(body, Credential):
        return body.subject, body.subject_kind, realm_under(body), body.actions
    if isinstance(body, Offer):
        return body.table
    times = {name: 0 for name in ("not_before", "not_after") if hasattr(body, name)}
    return (
        record.header.key,
        record.header.subject,
        encode(msgspec.structs.replace(body, salt=NO_SALT, **times)),
    )


def _series(record: AnyRecord) -> object:
    """Only the newest of a series gets a notice: a node gets new keys, and new code gets new reference values."""
    body = record.body
    if isinstance(body, NodeCertificate):
        return body.node
    return (record.header.kind, body.type) if isinstance(body, ReferenceValues | Endorsement) else record.id


def _order(record: AnyRecord) -> tuple[int, int]:
    return record.header.at, record.header.number


def _began(record: AnyRecord) -> int:
    return getattr(record.body, "not_before", record.header.at)


def _is_taken_back(core: CoalitionCore, record: AnyRecord) -> bool:
    if is_a(record, Offer):
        return is_withdrawn(core.holdings, record)
    return any(state_of(core, link) for link in (record, *chain_of(record.authority, core.holdings)))


def _last_of(core: CoalitionCore, group: Sequence[AnyRecord]) -> AnyRecord | None:
    """The record that counts longest. One from the future was signed by a wrong clock, and leaves a gap."""
    begun = (record for record in group if _began(record) <= core.clock.now())
    # A node uses its certificate with the highest number, even if an earlier one lasts longer.
    ordered = sorted(
        begun,
        key=lambda r: (r.header.number if is_a(r, NodeCertificate) else end_of(core, r), _order(r)),
        reverse=True,
    )
    # The thief of a dropped key may have signed its records. An offer is signed by the node.
    rooted = (record for record in ordered if is_a(record, Offer) or is_rooted(record, core.holdings))
    return next((record for record in rooted if not _is_taken_back(core, record)), None)


def _continued(core: CoalitionCore, records: Iterable[AnyRecord]) -> set[bytes]:
    """The credentials that some credentials continue, directly or through others."""
    ids: set[bytes] = set()
    for later in records:
        while is_a(later, Credential):
            before = core.holdings.get(later.body.previous, Credential)
            if before is None or before.id in ids or before.body.subject != later.body.subject:
                break
            ids.add(before.id)
            later = before  # noqa: PLW2901  it walks along the chain
    return ids


def _is_reviewed_again(
    core: CoalitionCore, last: AnyRecord, others: Sequence[AnyRecord], names: dict[bytes, str]
) -> bool:
    """Whether later statements of the same signer cover all code of a statement that is still in use."""
    in_use, end, header = names.keys() & last.header.subject, end_of(core, last), last.header
    same = (
        other for other in others if (other.header.key, other.header.outcome) == (header.key, header.outcome)
    )
    later = (other for other in same if in_use & {*other.header.subject} and end_of(core, other) > end)
    return bool(in_use) and in_use <= {subject for other in later for subject in other.header.subject}


def _was_ended_on_purpose(
    core: CoalitionCore, last: AnyRecord, group: Sequence[AnyRecord], keys: _Revocations
) -> bool:
    """Whether a successor was revoked, or another record of the holder after this one had ended.

    Nobody revokes what has ended. So renewing it would be a way around that revocation, also from another coalition.
    """
    if is_a(last, Offer):
        return False
    revoked = {_order(other): at for other in group if (at := _revoked_at(core, other))}
    if any(order > _order(last) for order in revoked):
        return True
    latest = max(revoked.values(), default=0)
    if is_a(last, Credential):
        latest = max(latest, keys.get((last.body.key, realm_under(last.body)), 0))
    return latest >= end_of(core, last)


def _revoked_at(core: CoalitionCore, record: AnyRecord) -> int:
    """The time of a record's last revocation; 0 if it has none."""
    adverse = core.holdings.adverse_about({record.id})
    is_revoked = bool(adverse) and state_of(core, record) == "revoked"
    return max(revocation.header.at for revocation in adverse) if is_revoked else 0


def _revoked_keys(core: CoalitionCore) -> _Revocations:
    times: _Revocations = {}
    for other in core.coalitions:
        for record in other.holdings.every(Credential):
            if at := _revoked_at(other, record):
                holder = record.body.key, realm_under(record.body)
                times[holder] = max(at, times.get(holder, 0))
    return times


def _ending(core: CoalitionCore, record: AnyRecord, names: dict[bytes, str]) -> ExpiringItem:
    kind, name, what = _described(record, names)
    ending = ExpiringItem(
        record.id.hex(),
        kind,
        name,
        what,
        record.member,
        _began(record),
        end_of(core, record),
        core.coalition.hex(),
    )
    if is_a(record, Offer):
        terms = tables_in_force(core.holdings).get(name)
        is_outdated = terms is None or terms_digest(terms) != record.body.terms
        return replace(
            ending, obstacle="the table definition has changed. Offer the table again" if is_outdated else ""
        )
    ending = replace(ending, needs_key="holder" if record.role == "subject" else "organization")
    if is_a(record, NodeCertificate):
        return replace(ending, is_default=record.body.key == core.identity.author.signer.public)
    if is_a(record, Endorsement):
        return replace(ending, obstacle="publish the vendor's current files with `comity reference endorse`")
    if is_a(record, Credential) and record.body.key == core.identity.author.signer.public:
        # Steps use the newest one for production, so renewing an older one would change their rights.
        in_use = last_automation(core)
        is_in_use = in_use is not None and in_use.id == record.id
        is_beside = in_use is None or realm_under(in_use.body) != realm_under(record.body)
        is_default = is_in_use and ending.needs_key == "organization"
        return replace(ending, is_default=is_default, is_noticed=is_in_use or is_beside)
    return ending


def _described(record: AnyRecord, names: dict[bytes, str]) -> tuple[ExpiringItemKind, str, str]:
    """The kind of a record that ends, its name, and a phrase."""
    body, own = record.body, partial(_without_member, record.member)
    if isinstance(body, NodeCertificate):
        return "certificate", own(body.node), f"the certificate for {own(body.node)}"
    if isinstance(body, Credential):
        return "credential", own(body.subject), f"the credential for {own(body.subject)}"
    if isinstance(body, Offer):
        return "offer", body.table, f"the offer for table {body.table}"
    if isinstance(body, Transition):
        assets = assets_as_written(body.asset)
        if body.type == "release":
            return "waiver", assets, f"the waiver for {assets}"
        where = "another coalition" if body.type == "cross" else f"tier {body.tier_to}"
        return "agreement", assets, f"the agreement to move data to {where} for {assets}"
    if not isinstance(body, Observation):
        noun = record.header.kind.replace("_", " ")
        return "reference", record.header.kind, f"the {noun} record {record.id.hex()[:12]}"
    if body.claim == RELEASED_TO:
        asset = assets_as_written(names.get(record.header.subject[0], "an asset"))
        return "agreement", asset, f"the agreement to share {asset} with {body.parameters.get(MEMBER)}"
    assets = assets_as_written(assets_of(body))
    return (
        "review",
        assets,
        f"the code {'authorship record' if body.claim == AUTHORED else 'review'} for {assets}",
    )


def _without_member(member: str, subject: str) -> str:
    return subject.removeprefix(f"spiffe://{member}/")


def _obstacle(core: CoalitionCore, ending: ExpiringItem) -> str:
    if ending.member != core.identity.member:
        return f"only {ending.member} can renew it"
    if ending.is_default and ending.kind != "consent":
        return ending.obstacle
    if core.restored.unconfirmed() is not None:
        return (
            "it may have been revoked after the restored backup was taken. Confirm the restore first by"
            f" running: {core.restored.command}"
        )
    if core.holdings.sets_aside(bytes.fromhex(ending.id)):
        return "it may have been withdrawn after the restored backup was taken. Sign a new one instead"
    return ending.obstacle


def _with_record(core: CoalitionCore, ending: ExpiringItem) -> ExpiringItem:
    record: AnyRecord | None = core.holdings.get(bytes.fromhex(ending.id))
    if ending.kind == "consent":
        record = _owner_policies(core, ending.member)[-1]
    return replace(ending, record=base64.b64encode(record.record.encoded()).decode()) if record else ending


# Reviews and agreements to copies are not in the governance log

_kept_subjects: Final[WeakKeyDictionary[CoalitionCore, tuple[int, dict[bytes, str]]]] = WeakKeyDictionary()


def _subjects(core: CoalitionCore) -> dict[bytes, str]:
    """By subject: the assets whose copies may need an agreement, and the own assets whose code may have reviews."""
    period = core.clock.now() // SUBJECTS_KEPT_S
    if core in _kept_subjects and _kept_subjects[core][0] == period:
        return _kept_subjects[core][1]
    names: dict[bytes, str] = {}
    if any(bundle.policy.releases for bundle in core.policies):
        domains = (domain for member in core.holdings.epoch.members.values() for domain in member.namespaces)
        assets = (asset for domain in domains for asset in assets_below(core.store, domain, core.coalition))
        names |= {subject_of(asset): asset for asset in assets}
    if has_statements(core):
        own = assets_below(core.store, core.identity.member, core.coalition)
        names |= {source: asset for asset in own for source in _newest_source(core, asset)}
    if names:
        _kept_subjects[core] = period, names
    return names


def _newest_source(core: CoalitionCore, asset: str) -> Iterator[bytes]:
    heads = standing_heads(core, asset)[-1:]
    for version in core.holdings.get_all([head.actuation for head in heads], MaterializationRecord):
        for intent in core.holdings.get_all([version.body.intent], Intent):
            yield from (
                group.source for group in intent.body.classes if group.asset == asset and group.source
            )


def _is_wanted(core: CoalitionCore, record: AnyRecord) -> bool:
    """Whether a record is a statement about own code, or an own agreement."""
    return is_statement(record, 0) or record.member == core.identity.member


def _newest_agreements(core: CoalitionCore) -> list[VerifiedRecord[Observation]]:
    """An owner may agree to copies of an asset that it does not hold."""
    if not any(bundle.policy.releases for bundle in core.policies):
        return []
    own = core.store.of_kind("observation", coalition=core.coalition, member=core.identity.member)
    approvals = (record for record in own if record.header.outcome == "approved")
    return core.holdings.get_all(
        (r.id for r in approvals if RELEASED_TO.encode() in (r.body_bytes or b"")), Observation
    )


# Things without a record of their own


def consent_endings(core: CoalitionCore, member: str) -> Iterator[ExpiringItem]:
    """The standing consents of a member's newest owner policy. Each began with the first policy that had its end."""
    policies = _owner_policies(core, member)
    if not policies or _is_taken_back(core, policies[-1]) or not is_rooted(policies[-1], core.holdings):
        return
    for consent in (consent for consent in policies[-1].body.consents if consent.mode == "standing"):
        began = next(policy.header.at for policy in policies if consent in policy.body.consents)
        if consent.until - began < MADE_TO_END_S:
            continue
        name = consent.data_class
        what = f"the standing consent for {'all data classes' if name == '*' else name}"
        ending = ExpiringItem(
            _id_of(core.coalition, name, consent.until), "consent", name, what, member, began, consent.until
        )
        yield replace(ending, coalition=core.coalition.hex(), needs_key="organization", is_default=True)


def _owner_policies(core: CoalitionCore, member: str) -> list[VerifiedRecord[OwnerPolicy]]:
    own = (record for record in core.holdings.every(OwnerPolicy) if record.member == member)
    return sorted(own, key=lambda record: record.header.number)


def recognition_endings(core: CoalitionCore) -> Iterator[ExpiringItem]:
    cure = "change its `until` date under [[recognises]] in the policy, then publish the policy"
    recognitions = (entry for bundle in core.policies for entry in bundle.policy.recognises)
    for entry in (entry for entry in recognitions if entry.not_after):
        name, times = entry.name, (entry.made, entry.not_after)
        ending = ExpiringItem(
            _id_of(entry.coalition, name, entry.not_after),
            "recognition",
            name,
            f"the recognition of coalition {name}",
            core.identity.member,
            *times,
        )
        yield replace(ending, coalition=core.coalition.hex(), obstacle=cure)


def token_endings(home: NodeDirectory, member: str) -> list[ExpiringItem]:
    """The endings of the workers' tokens. The doctor says what is wrong with a damaged one."""
    with suppress(ConfigError):
        endings = (token_ending(token, member) for token in list_tokens(home))
        return [ending for ending in endings if not ending.is_made_to_end]
    return []


def token_ending(token: WorkerToken, member: str) -> ExpiringItem:
    what = f"the token for worker {token.name}"
    return ExpiringItem(
        _id_of(b"", token.name, token.ends), "token", token.name, what, member, token.issued, token.ends
    )


def _id_of(scope: bytes, name: str, end: int) -> str:
    return sha256(encode([scope, name, end])).hex()
