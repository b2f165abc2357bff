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
from comity.attestation.evaluation.reviews import is_unexpired_code_statement
from comity.attestation.state_machines.node_certificates import is_signed_by_current_key
from comity.attestation.state_machines.pooling import get_current_pool_tables, is_withdrawn
from comity.attestation.state_machines.releases import MEMBER, RELEASED_TO, compute_release_subject
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.expiry_schemas import MADE_TO_END_S, ExpiringItem, ExpiringItemKind
from comity.node.core.code_statements import has_code_statements, list_code_statements
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.automation_credentials import (
    find_last_automation_credential,
    get_credential_environment,
)
from comity.node.derived_state.revocations import get_revocation_status
from comity.node.node_dir.expiry_dismissals import read_expiry_dismissals
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import WorkerToken, list_tokens
from comity.node.store.queries import iter_domain_assets
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Transition
from comity.protocol.bodies.governance import (
    Credential,
    Endorsement,
    NodeCertificate,
    OwnerPolicy,
    PublicKey,
    ReferenceValues,
)
from comity.protocol.decision_inputs.code_reviews import AUTHORED, get_asset_pattern
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.records import Offer, compute_terms_digest
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

GOVERNING: Final = (NodeCertificate, Credential, Transition, Offer, ReferenceValues, Endorsement)
"""The forms of governance records that have an end."""
SUBJECTS_KEPT_S: Final = 600
"""Seconds for which the assets and their code are not read again. That takes three records for each asset."""
STATEMENTS_LISTED_MAX: Final = 1_000
"""The organization's newest statements about code, which `comity renew` finds by their ids."""
_Revocations: TypeAlias = dict[tuple[PublicKey, str], int]
"""By key and realm: when one of its credentials was last revoked, in any coalition."""
_SUBJECT_KINDS: Final = ("agent", "automation", "person")


def list_expiring_items(core: CoalitionCore, *, for_renewal: bool = False) -> list[ExpiringItem]:
    """The endings of this organization in a coalition, and of its assets' code, the earliest first.

    Args:
        for_renewal: whether each has its record, and reviews of other code are listed, too.
    """
    member, holdings = core.identity.member, core.holdings
    names = _map_subjects_to_assets(core)
    records: list[AnyRecord] = [
        r
        for subject in names
        for r in holdings.list_by_subject(subject)
        if _is_own_or_code_statement(core, r)
    ]
    records += _list_own_release_approvals(core)
    needed = {record.id.hex() for record in records}
    records += list_code_statements(core, "", STATEMENTS_LISTED_MAX, member) if for_renewal else ()
    endings = [
        ending if ending.id in needed else replace(ending, is_noticed=False)
        for ending in find_expiring_items(core, records, names)
    ]
    endings += [
        *_list_expiring_governance_items(core),
        *iter_expiring_consents(core, member),
        *iter_expiring_recognitions(core),
    ]
    if core.home is not None:
        home = NodeDirectory(core.home)
        endings += (
            list_expiring_tokens(home, member) if core in core.coalitions.list_active_cores()[:1] else ()
        )
        ignored = read_expiry_dismissals(home)
        endings = [
            replace(ending, is_noticed=False) if ending.id in ignored else ending for ending in endings
        ]
    endings = [replace(ending, obstacle=_explain_renewal_blocker(core, ending)) for ending in endings]
    if for_renewal:
        endings = [_attach_signed_record(core, ending) for ending in endings]
    return sorted(endings, key=lambda ending: (ending.ends, ending.id))


def find_earliest_credential_expiries(core: CoalitionCore, now: int) -> dict[str, int]:
    """The first end of a credential that somebody has to renew, by the kind of its subject; 0 if there is none.

    A credential counts after its end, too. A short one counts only when it is due, or an alert would begin at once.
    """
    kinds = {record.id.hex(): record.body.subject_kind for record in core.holdings.list_by_type(Credential)}
    ignored = read_expiry_dismissals(NodeDirectory(core.home)) if core.home is not None else frozenset[str]()
    ends: dict[str, int] = dict.fromkeys(_SUBJECT_KINDS, 0)
    for ending in (ending for ending in _list_expiring_governance_items(core) if ending.id in kinds):
        is_counted = ending.is_due(now) or ending.ends - ending.began >= 4 * MADE_TO_END_S
        if is_counted and ending.is_noticed and ending.id not in ignored:
            ends[kinds[ending.id]] = min(ends[kinds[ending.id]] or ending.ends, ending.ends)
    return ends


# Records

_kept_endings: Final[WeakKeyDictionary[CoalitionCore, tuple[object, list[ExpiringItem]]]] = (
    WeakKeyDictionary()
)


def _list_expiring_governance_items(core: CoalitionCore) -> list[ExpiringItem]:
    """Those of the own governance records. They are kept for a minute, or until a coalition gets a record.

    A coalition has thousands of credentials after some years, and the status is asked for often.
    """
    stamp = core.clock.now() // 60, [len(other.holdings.state) for other in core.coalitions]
    if core not in _kept_endings or _kept_endings[core][0] != stamp:
        records = (record for form in GOVERNING for record in core.holdings.list_by_type(form))
        own = (record for record in records if record.member == core.identity.member)
        _kept_endings[core] = stamp, find_expiring_items(core, own)
    return _kept_endings[core][1]


def find_expiring_items(
    core: CoalitionCore, records: Iterable[AnyRecord], names: dict[bytes, str] | None = None
) -> list[ExpiringItem]:
    """The endings of the records that no other one of them succeeds. `names` has assets by their subjects."""
    groups = defaultdict[object, list[AnyRecord]](list)
    for record in {record.id: record for record in records if compute_expiry_time(core, record)}.values():
        groups[record.member, record.header.kind, _compute_renewal_key(record)].append(record)
    lasts = [
        (last, group)
        for group in groups.values()
        if (last := _find_longest_valid_record(core, group)) is not None
    ]
    standing, keys = [last for last, _ in lasts], cache(partial(_collect_key_revocations, core))
    continued = _find_superseded_credentials(core, standing)
    newest = {
        _compute_warning_key(last): last.id
        for last, _ in sorted(lasts, key=lambda pair: _get_sort_key(pair[0]))
    }
    endings: list[ExpiringItem] = []
    for last, group in lasts:
        ending = _build_expiring_item(core, last, names or {})
        if last.id in continued or ending.is_short_lived:
            continue
        if is_unexpired_code_statement(last, 0) and _is_superseded_by_later_review(
            core, last, standing, names or {}
        ):
            continue
        if _was_deliberately_revoked(core, last, group, keys() if ending.ends <= core.clock.now() else {}):
            if ending.ends <= core.clock.now():
                continue
            ending = replace(ending, obstacle="its replacement was revoked. Sign a new one, or let it expire")
        endings.append(
            ending if newest[_compute_warning_key(last)] == last.id else replace(ending, is_noticed=False)
        )
    return endings


def compute_expiry_time(core: CoalitionCore, record: AnyRecord) -> int:
    """When a record stops counting, which a credential above it may decide; 0 if it is nothing to renew."""
    is_lasting = (
        isinstance(record.body, GOVERNING)
        or is_unexpired_code_statement(record, 0)
        or _is_release_approval(record)
    )
    end: int = getattr(record.body, "not_after", 0) if is_lasting else 0
    if not end or record.role != "subject":
        return end
    return min(
        [end, *(link.body.not_after for link in get_credential_chain(record.authority, core.holdings))]
    )


def _is_release_approval(record: AnyRecord) -> bool:
    """Whether a record agrees to copies of all versions of an asset."""
    if not has_body_type(record, Observation):
        return False
    return (record.body.claim, record.header.outcome, record.body.shown) == (RELEASED_TO, "approved", None)


def _compute_renewal_key(record: AnyRecord) -> object:
    """What a record has in common with its successors."""
    body: Any = record.body
    if isinstance(body, NodeCertificate):
        return body.node, body.key
    if isinstance(body, Credential):
        return body.subject, body.subject_kind, get_credential_environment(body), body.actions
    if isinstance(body, Offer):
        return body.table
    times = {name: 0 for name in ("not_before", "not_after") if hasattr(body, name)}
    return (
        record.header.key,
        record.header.subject,
        encode(msgspec.structs.replace(body, salt=NO_SALT, **times)),
    )


def _compute_warning_key(record: AnyRecord) -> object:
    """Only the newest of a series gets a notice: a node gets new keys, and new code gets new reference values."""
    body = record.body
    if isinstance(body, NodeCertificate):
        return body.node
    return (record.header.kind, body.type) if isinstance(body, ReferenceValues | Endorsement) else record.id


def _get_sort_key(record: AnyRecord) -> tuple[int, int]:
    return record.header.at, record.header.number


def _get_start_time(record: AnyRecord) -> int:
    return getattr(record.body, "not_before", record.header.at)


def _is_revoked_or_withdrawn(core: CoalitionCore, record: AnyRecord) -> bool:
    if has_body_type(record, Offer):
        return is_withdrawn(core.holdings, record)
    return any(
        get_revocation_status(core, link)
        for link in (record, *get_credential_chain(record.authority, core.holdings))
    )


def _find_longest_valid_record(core: CoalitionCore, group: Sequence[AnyRecord]) -> AnyRecord | None:
    """The record that counts longest. One from the future was signed by a wrong clock, and leaves a gap."""
    begun = (record for record in group if _get_start_time(record) <= core.clock.now())
    # A node uses its certificate with the highest number, even if an earlier one lasts longer.
    ordered = sorted(
        begun,
        key=lambda r: (
            r.header.number if has_body_type(r, NodeCertificate) else compute_expiry_time(core, r),
            _get_sort_key(r),
        ),
        reverse=True,
    )
    # The thief of a dropped key may have signed its records. An offer is signed by the node.
    rooted = (
        record
        for record in ordered
        if has_body_type(record, Offer) or is_signed_by_current_key(record, core.holdings)
    )
    return next((record for record in rooted if not _is_revoked_or_withdrawn(core, record)), None)


def _find_superseded_credentials(core: CoalitionCore, records: Iterable[AnyRecord]) -> set[bytes]:
    """The credentials that some credentials continue, directly or through others."""
    ids: set[bytes] = set()
    for later in records:
        while has_body_type(later, Credential):
            before = core.holdings.get(later.body.previous, Credential)
            if before is None or before.id in ids or before.body.subject != later.body.subject:
                break
            ids.add(before.id)
            later = before  # noqa: PLW2901  it walks along the chain
    return ids


def _is_superseded_by_later_review(
    core: CoalitionCore, last: AnyRecord, others: Sequence[AnyRecord], names: dict[bytes, str]
) -> bool:
    """Whether later statements of the same signer cover all code of a statement that is still in use."""
    in_use, end, header = names.keys() & last.header.subject, compute_expiry_time(core, last), last.header
    same = (
        other for other in others if (other.header.key, other.header.outcome) == (header.key, header.outcome)
    )
    later = (
        other for other in same if in_use & {*other.header.subject} and compute_expiry_time(core, other) > end
    )
    return bool(in_use) and in_use <= {subject for other in later for subject in other.header.subject}


def _was_deliberately_revoked(
    core: CoalitionCore, last: AnyRecord, group: Sequence[AnyRecord], keys: _Revocations
) -> bool:
    """Whether a successor was revoked, or another record of the holder after this one had ended.

    Nobody revokes what has ended. So renewing it would be a way around that revocation, also from another coalition.
    """
    if has_body_type(last, Offer):
        return False
    revoked = {_get_sort_key(other): at for other in group if (at := _get_revocation_time(core, other))}
    if any(order > _get_sort_key(last) for order in revoked):
        return True
    latest = max(revoked.values(), default=0)
    if has_body_type(last, Credential):
        latest = max(latest, keys.get((last.body.key, get_credential_environment(last.body)), 0))
    return latest >= compute_expiry_time(core, last)


def _get_revocation_time(core: CoalitionCore, record: AnyRecord) -> int:
    """The time of a record's last revocation; 0 if it has none."""
    adverse = core.holdings.list_adverse_records({record.id})
    is_revoked = bool(adverse) and get_revocation_status(core, record) == "revoked"
    return max(revocation.header.at for revocation in adverse) if is_revoked else 0


def _collect_key_revocations(core: CoalitionCore) -> _Revocations:
    times: _Revocations = {}
    for other in core.coalitions:
        for record in other.holdings.list_by_type(Credential):
            if at := _get_revocation_time(other, record):
                holder = record.body.key, get_credential_environment(record.body)
                times[holder] = max(at, times.get(holder, 0))
    return times


def _build_expiring_item(core: CoalitionCore, record: AnyRecord, names: dict[bytes, str]) -> ExpiringItem:
    kind, name, what = _describe_record(record, names)
    ending = ExpiringItem(
        record.id.hex(),
        kind,
        name,
        what,
        record.member,
        _get_start_time(record),
        compute_expiry_time(core, record),
        core.coalition.hex(),
    )
    if has_body_type(record, Offer):
        terms = get_current_pool_tables(core.holdings).get(name)
        is_outdated = terms is None or compute_terms_digest(terms) != record.body.terms
        return replace(
            ending, obstacle="the table definition has changed. Offer the table again" if is_outdated else ""
        )
    ending = replace(ending, needs_key="holder" if record.role == "subject" else "organization")
    if has_body_type(record, NodeCertificate):
        return replace(ending, is_default=record.body.key == core.identity.author.signer.public_key)
    if has_body_type(record, Endorsement):
        return replace(ending, obstacle="publish the vendor's current files with `comity reference endorse`")
    if has_body_type(record, Credential) and record.body.key == core.identity.author.signer.public_key:
        # Steps use the newest one for production, so renewing an older one would change their rights.
        in_use = find_last_automation_credential(core)
        is_in_use = in_use is not None and in_use.id == record.id
        is_beside = in_use is None or get_credential_environment(in_use.body) != get_credential_environment(
            record.body
        )
        is_default = is_in_use and ending.needs_key == "organization"
        return replace(ending, is_default=is_default, is_noticed=is_in_use or is_beside)
    return ending


def _describe_record(record: AnyRecord, names: dict[bytes, str]) -> tuple[ExpiringItemKind, str, str]:
    """The kind of a record that ends, its name, and a phrase."""
    body, own = record.body, partial(_strip_spiffe_prefix, record.member)
    if isinstance(body, NodeCertificate):
        return "certificate", own(body.node), f"the certificate for {own(body.node)}"
    if isinstance(body, Credential):
        return "credential", own(body.subject), f"the credential for {own(body.subject)}"
    if isinstance(body, Offer):
        return "offer", body.table, f"the offer for table {body.table}"
    if isinstance(body, Transition):
        assets = unescape_asset_names(body.asset)
        if body.type == "release":
            return "waiver", assets, f"the waiver for {assets}"
        where = "another coalition" if body.type == "cross" else f"tier {body.tier_to}"
        return "agreement", assets, f"the agreement to move data to {where} for {assets}"
    if not isinstance(body, Observation):
        noun = record.header.kind.replace("_", " ")
        return "reference", record.header.kind, f"the {noun} record {record.id.hex()[:12]}"
    if body.claim == RELEASED_TO:
        asset = unescape_asset_names(names.get(record.header.subject[0], "an asset"))
        return "agreement", asset, f"the agreement to share {asset} with {body.parameters.get(MEMBER)}"
    assets = unescape_asset_names(get_asset_pattern(body))
    return (
        "review",
        assets,
        f"the code {'authorship record' if body.claim == AUTHORED else 'review'} for {assets}",
    )


def _strip_spiffe_prefix(member: str, subject: str) -> str:
    return subject.removeprefix(f"spiffe://{member}/")


def _explain_renewal_blocker(core: CoalitionCore, ending: ExpiringItem) -> str:
    if ending.member != core.identity.member:
        return f"only {ending.member} can renew it"
    if ending.is_default and ending.kind != "consent":
        return ending.obstacle
    if core.restored.find_unconfirmed_restore() is not None:
        return (
            "it may have been revoked after the restored backup was taken. Confirm the restore first by"
            f" running: {core.restored.command}"
        )
    if core.holdings.sets_aside(bytes.fromhex(ending.id)):
        return "it may have been withdrawn after the restored backup was taken. Sign a new one instead"
    return ending.obstacle


def _attach_signed_record(core: CoalitionCore, ending: ExpiringItem) -> ExpiringItem:
    record: AnyRecord | None = core.holdings.get(bytes.fromhex(ending.id))
    if ending.kind == "consent":
        record = _list_owner_policies(core, ending.member)[-1]
    return replace(ending, record=base64.b64encode(record.record.to_bytes()).decode()) if record else ending


# Reviews and agreements to copies are not in the governance log

_kept_subjects: Final[WeakKeyDictionary[CoalitionCore, tuple[int, dict[bytes, str]]]] = WeakKeyDictionary()


def _map_subjects_to_assets(core: CoalitionCore) -> dict[bytes, str]:
    """By subject: the assets whose copies may need an agreement, and the own assets whose code may have reviews."""
    period = core.clock.now() // SUBJECTS_KEPT_S
    if core in _kept_subjects and _kept_subjects[core][0] == period:
        return _kept_subjects[core][1]
    names: dict[bytes, str] = {}
    if any(bundle.policy.releases for bundle in core.policies):
        domains = (domain for member in core.holdings.epoch.members.values() for domain in member.namespaces)
        assets = (
            asset for domain in domains for asset in iter_domain_assets(core.store, domain, core.coalition)
        )
        names |= {compute_release_subject(asset): asset for asset in assets}
    if has_code_statements(core):
        own = iter_domain_assets(core.store, core.identity.member, core.coalition)
        names |= {source: asset for asset in own for source in _iter_latest_source_digests(core, asset)}
    if names:
        _kept_subjects[core] = period, names
    return names


def _iter_latest_source_digests(core: CoalitionCore, asset: str) -> Iterator[bytes]:
    heads = list_effective_heads(core, asset)[-1:]
    for version in core.holdings.get_all([head.actuation for head in heads], MaterializationRecord):
        for intent in core.holdings.get_all([version.body.intent], Intent):
            yield from (
                group.source for group in intent.body.classes if group.asset == asset and group.source
            )


def _is_own_or_code_statement(core: CoalitionCore, record: AnyRecord) -> bool:
    """Whether a record is a statement about own code, or an own agreement."""
    return is_unexpired_code_statement(record, 0) or record.member == core.identity.member


def _list_own_release_approvals(core: CoalitionCore) -> list[VerifiedRecord[Observation]]:
    """An owner may agree to copies of an asset that it does not hold."""
    if not any(bundle.policy.releases for bundle in core.policies):
        return []
    own = core.store.find_by_kind("observation", coalition=core.coalition, member=core.identity.member)
    approvals = (record for record in own if record.header.outcome == "approved")
    return core.holdings.get_all(
        (r.id for r in approvals if RELEASED_TO.encode() in (r.body_bytes or b"")), Observation
    )


# Things without a record of their own


def iter_expiring_consents(core: CoalitionCore, member: str) -> Iterator[ExpiringItem]:
    """The standing consents of a member's newest owner policy. Each began with the first policy that had its end."""
    policies = _list_owner_policies(core, member)
    if (
        not policies
        or _is_revoked_or_withdrawn(core, policies[-1])
        or not is_signed_by_current_key(policies[-1], core.holdings)
    ):
        return
    for consent in (consent for consent in policies[-1].body.consents if consent.mode == "standing"):
        began = next(policy.header.at for policy in policies if consent in policy.body.consents)
        if consent.until - began < MADE_TO_END_S:
            continue
        name = consent.data_class
        what = f"the standing consent for {'all data classes' if name == '*' else name}"
        ending = ExpiringItem(
            _compute_item_id(core.coalition, name, consent.until),
            "consent",
            name,
            what,
            member,
            began,
            consent.until,
        )
        yield replace(ending, coalition=core.coalition.hex(), needs_key="organization", is_default=True)


def _list_owner_policies(core: CoalitionCore, member: str) -> list[VerifiedRecord[OwnerPolicy]]:
    own = (record for record in core.holdings.list_by_type(OwnerPolicy) if record.member == member)
    return sorted(own, key=lambda record: record.header.number)


def iter_expiring_recognitions(core: CoalitionCore) -> Iterator[ExpiringItem]:
    cure = "change its `until` date under [[recognises]] in the policy, then publish the policy"
    recognitions = (entry for bundle in core.policies for entry in bundle.policy.recognises)
    for entry in (entry for entry in recognitions if entry.not_after):
        name, times = entry.name, (entry.made, entry.not_after)
        ending = ExpiringItem(
            _compute_item_id(entry.coalition, name, entry.not_after),
            "recognition",
            name,
            f"the recognition of coalition {name}",
            core.identity.member,
            *times,
        )
        yield replace(ending, coalition=core.coalition.hex(), obstacle=cure)


def list_expiring_tokens(home: NodeDirectory, member: str) -> list[ExpiringItem]:
    """The endings of the workers' tokens. The doctor says what is wrong with a damaged one."""
    with suppress(ConfigError):
        endings = (build_expiring_token_item(token, member) for token in list_tokens(home))
        return [ending for ending in endings if not ending.is_short_lived]
    return []


def build_expiring_token_item(token: WorkerToken, member: str) -> ExpiringItem:
    what = f"the token for worker {token.name}"
    return ExpiringItem(
        _compute_item_id(b"", token.name, token.ends),
        "token",
        token.name,
        what,
        member,
        token.issued,
        token.ends,
    )


def _compute_item_id(scope: bytes, name: str, end: int) -> str:
    return sha256(encode([scope, name, end])).hex()
