"""Lists what can expire: certificates, credentials, tokens, offers, consents, waivers, agreements, and reviews.

Each of these is called an *expiring item*, and the items are listed for one coalition at a time. Three modules use
them:

- `node/views/health.py` reports them as health problems.
- `node/views/expiry_warnings.py` warns steps about them.
- `node/maintenance/expiry_renewal.py` signs their replacements.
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
from comity.node.client.expiry_schemas import SHORT_LIFETIME_S, ExpiringItem, ExpiringItemKind
from comity.node.client.workload_schemas import parse_workload_name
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
from comity.node.node_dir.worker_tokens import WorkerToken, list_tokens, list_trusted_workloads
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
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

EXPIRING_RECORD_TYPES: Final = (NodeCertificate, Credential, Transition, Offer, ReferenceValues, Endorsement)
"""The types of governance records that can expire."""
SUBJECTS_CACHE_S: Final = 600
"""How long the assets and their code digests are cached. Computing them reads three records per asset."""
STATEMENTS_LISTED_MAX: Final = 1_000
"""The number of the organization's most recent code statements that `comity renew` can find by ID."""
_Revocations: TypeAlias = dict[tuple[PublicKey, str, str], int]
"""The latest time at which a credential was revoked in any coalition, by key, environment, and trusted workload."""
_SUBJECT_KINDS: Final = ("agent", "automation", "person")


def list_expiring_items(core: CoalitionCore, *, for_renewal: bool = False) -> list[ExpiringItem]:
    """List this organization's credentials, certificates, and other items that can expire, soonest first.

    The list is for one coalition. It includes the reviews of the code that the organization's assets use.

    Args:
        for_renewal: whether to prepare the list for renewing items. If so, each item includes its signed record, and
            the organization's reviews of any other code are listed too.
    """
    member = core.identity.member
    record_set = core.record_set
    assets_by_subject = _map_subjects_to_assets(core)
    records: list[AnyRecord] = [
        r
        for subject in assets_by_subject
        for r in record_set.list_by_subject(subject)
        if _is_own_or_code_statement(core, r)
    ]
    records += _list_own_release_approvals(core)
    needed = {record.id.hex() for record in records}
    records += list_code_statements(core, "", STATEMENTS_LISTED_MAX, member) if for_renewal else ()
    items = [
        item if item.id in needed else replace(item, is_noticed=False)
        for item in find_expiring_items(core, records, assets_by_subject)
    ]
    items += [
        *_list_expiring_governance_items(core),
        *iter_expiring_consents(core, member),
        *iter_expiring_recognitions(core),
    ]
    if core.home is not None:
        home = NodeDirectory(core.home)
        items += list_expiring_tokens(home, member) if core in core.coalitions.list_active_cores()[:1] else ()
        ignored = read_expiry_dismissals(home)
        items = [replace(item, is_noticed=False) if item.id in ignored else item for item in items]
    items = [replace(item, obstacle=_explain_renewal_blocker(core, item)) for item in items]
    if for_renewal:
        items = [_attach_signed_record(core, item) for item in items]
    return sorted(items, key=lambda item: (item.ends, item.id))


def find_earliest_credential_expiries(core: CoalitionCore, now: int) -> dict[str, int]:
    """Return the earliest credential expiry time for each kind of holder: agent, automation, and person.

    Only credentials that need renewal are considered, including those that have already expired. If a kind of holder
    has no such credential, its time is 0.

    A short-lived credential is ignored until it is close to expiry. Otherwise, it would trigger an expiry alert as soon
    as it was issued.
    """
    kinds = {record.id.hex(): record.body.subject_kind for record in core.record_set.list_by_type(Credential)}
    ignored = read_expiry_dismissals(NodeDirectory(core.home)) if core.home is not None else frozenset[str]()
    expiries: dict[str, int] = dict.fromkeys(_SUBJECT_KINDS, 0)
    for item in (item for item in _list_expiring_governance_items(core) if item.id in kinds):
        is_counted = item.is_due(now) or item.ends - item.began >= 4 * SHORT_LIFETIME_S
        if is_counted and item.is_noticed and item.id not in ignored:
            expiries[kinds[item.id]] = min(expiries[kinds[item.id]] or item.ends, item.ends)
    return expiries


# Items backed by a record

_governance_items_cache: Final[WeakKeyDictionary[CoalitionCore, tuple[object, list[ExpiringItem]]]] = (
    WeakKeyDictionary()
)


def _list_expiring_governance_items(core: CoalitionCore) -> list[ExpiringItem]:
    """List this organization's certificates, credentials, and other governance records that can expire.

    A coalition accumulates thousands of credentials over the years, and the node's status is requested often. The
    result is therefore cached for up to a minute, or until any of the node's coalitions receives a record, or a
    workload is trusted or revoked.
    """
    stamp = (
        core.clock.now() // 60,
        [len(other.record_set.state) for other in core.coalitions],
        _list_workload_names(core),
    )
    if core not in _governance_items_cache or _governance_items_cache[core][0] != stamp:
        records = (
            record
            for record_type in EXPIRING_RECORD_TYPES
            for record in core.record_set.list_by_type(record_type)
        )
        own = (record for record in records if record.member == core.identity.member)
        _governance_items_cache[core] = stamp, find_expiring_items(core, own)
    return _governance_items_cache[core][1]


def find_expiring_items(
    core: CoalitionCore, records: Iterable[AnyRecord], names: dict[bytes, str] | None = None
) -> list[ExpiringItem]:
    """Return an `ExpiringItem` for each record in `records` that can expire and has no renewal or replacement.

    Renewals and replacements are looked for only among `records`.

    Args:
        names: a lookup table from digest to asset ID, used for display. Records refer to an asset or its code only by
            digest.
    """
    groups = defaultdict[object, list[AnyRecord]](list)
    records = _drop_unused_workload_credentials(core, list(records))
    for record in {record.id: record for record in records if compute_expiry_time(core, record)}.values():
        groups[record.member, record.header.kind, _compute_renewal_key(record)].append(record)
    latest_by_group = [
        (last, group)
        for group in groups.values()
        if (last := _find_longest_valid_record(core, group)) is not None
    ]
    current_records = [last for last, _ in latest_by_group]
    keys = cache(partial(_collect_key_revocations, core))
    superseded = _find_superseded_credentials(core, current_records)
    newest = {
        _compute_warning_key(last): last.id
        for last, _ in sorted(latest_by_group, key=lambda pair: _get_sort_key(pair[0]))
    }
    items: list[ExpiringItem] = []
    for last, group in latest_by_group:
        item = _build_expiring_item(core, last, names or {})
        if last.id in superseded or item.is_short_lived:
            continue
        if is_unexpired_code_statement(last, 0) and _is_superseded_by_later_review(
            core, last, current_records, names or {}
        ):
            continue
        if _was_deliberately_revoked(core, last, group, keys() if item.ends <= core.clock.now() else {}):
            if item.ends <= core.clock.now():
                continue
            item = replace(item, obstacle="its replacement was revoked. Sign a new one, or let it expire")
        items.append(
            item if newest[_compute_warning_key(last)] == last.id else replace(item, is_noticed=False)
        )
    return items


def _list_workload_names(core: CoalitionCore) -> set[str]:
    workers = list_trusted_workloads(NodeDirectory(core.home)) if core.home is not None else []
    return {worker.name for worker in workers}


def _drop_unused_workload_credentials(core: CoalitionCore, records: list[AnyRecord]) -> list[AnyRecord]:
    """Of the workloads' credentials, keep only the newest for each workload that this node still trusts.

    Renewing an earlier credential would make it the newest, and restore permissions that the operator has removed.
    """
    ids = {r.id for r in records if has_body_type(r, Credential) and parse_workload_name(r.body.subject)}
    if not ids:
        return records
    holder = core.identity.member, core.identity.signing_identity.signer.public_key
    own = (r for r in core.record_set.list_by_type(Credential) if (r.member, r.body.key) == holder)
    newest = {parse_workload_name(r.body.subject): r.id for r in sorted(own, key=_get_sort_key)}
    unused = ids.difference(newest.get(name) for name in _list_workload_names(core))
    return [record for record in records if record.id not in unused]


def compute_expiry_time(core: CoalitionCore, record: AnyRecord) -> int:
    """Return when a record expires, or 0 if it is not a renewable record.

    A record that was signed under a credential expires no later than that credential. If the credential was delegated,
    the earliest expiry in the delegation chain applies.
    """
    is_renewable = (
        isinstance(record.body, EXPIRING_RECORD_TYPES)
        or is_unexpired_code_statement(record, 0)
        or _is_release_approval(record)
    )
    expiry: int = getattr(record.body, "not_after", 0) if is_renewable else 0
    if not expiry or record.role != "subject":
        return expiry
    return min(
        [expiry, *(link.body.not_after for link in get_credential_chain(record.authority, core.record_set))]
    )


def _is_release_approval(record: AnyRecord) -> bool:
    """Check whether a record approves copying all versions of an asset to a partner."""
    if not has_body_type(record, Observation):
        return False
    return (record.body.claim, record.header.outcome, record.body.shown) == (RELEASED_TO, "approved", None)


def _compute_renewal_key(record: AnyRecord) -> object:
    """Return a key that is equal for a record and all of its renewals."""
    body: Any = record.body
    if isinstance(body, NodeCertificate):
        return body.node, body.key
    if isinstance(body, Credential):
        return body.subject, body.subject_kind, get_credential_environment(body), body.actions
    if isinstance(body, Offer):
        return body.table
    cleared_times = {name: 0 for name in ("not_before", "not_after") if hasattr(body, name)}
    return (
        record.header.key,
        record.header.subject,
        encode(msgspec.structs.replace(body, salt=NO_SALT, **cleared_times)),
    )


def _compute_warning_key(record: AnyRecord) -> object:
    """Return a key for grouping records, so that only the newest in each group triggers an expiry warning.

    The groups are:

    - All certificates of one node.
    - All reference values of one type.
    - All hardware endorsements of one type.

    The older records in a group are obsolete, because they are for earlier keys or code.
    """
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
        return is_withdrawn(core.record_set, record)
    return any(
        get_revocation_status(core, link)
        for link in (record, *get_credential_chain(record.authority, core.record_set))
    )


def _find_longest_valid_record(core: CoalitionCore, group: Sequence[AnyRecord]) -> AnyRecord | None:
    """Return the valid record that expires last among a record and its renewals (`group`), or `None`.

    Records whose validity starts in the future are ignored. They were signed with an incorrect clock, and relying on
    them would leave a gap in validity.
    """
    started = (record for record in group if _get_start_time(record) <= core.clock.now())
    # A node uses its certificate with the highest number, even if an earlier one lasts longer.
    ordered = sorted(
        started,
        key=lambda r: (
            r.header.number if has_body_type(r, NodeCertificate) else compute_expiry_time(core, r),
            _get_sort_key(r),
        ),
        reverse=True,
    )
    # A record signed with a removed key may have been signed by a thief. Offers are exempt because the node signs them.
    rooted = (
        record
        for record in ordered
        if has_body_type(record, Offer) or is_signed_by_current_key(record, core.record_set)
    )
    return next((record for record in rooted if not _is_revoked_or_withdrawn(core, record)), None)


def _find_superseded_credentials(core: CoalitionCore, records: Iterable[AnyRecord]) -> set[bytes]:
    """Return the IDs of the credentials that the credentials in `records` replace, directly or indirectly."""
    ids: set[bytes] = set()
    for later in records:
        while has_body_type(later, Credential):
            before = core.record_set.get(later.body.previous, Credential)
            if before is None or before.id in ids or before.body.subject != later.body.subject:
                break
            ids.add(before.id)
            later = before  # noqa: PLW2901  walks along the chain
    return ids


def _is_superseded_by_later_review(
    core: CoalitionCore, last: AnyRecord, others: Sequence[AnyRecord], assets_by_subject: dict[bytes, str]
) -> bool:
    """Check whether later records make it unnecessary to renew a code review or declaration of authorship.

    The record to check, `last`, lists the digests of the code that it covers. Only the digests of code that is still in
    use matter. Renewal is unnecessary if each of those digests also appears in a record that has the same signer and
    expires later.
    """
    in_use = assets_by_subject.keys() & last.header.subject
    expiry = compute_expiry_time(core, last)
    header = last.header
    same = (
        other for other in others if (other.header.key, other.header.outcome) == (header.key, header.outcome)
    )
    later = (
        other
        for other in same
        if in_use & {*other.header.subject} and compute_expiry_time(core, other) > expiry
    )
    return bool(in_use) and in_use <= {subject for other in later for subject in other.header.subject}


def _was_deliberately_revoked(
    core: CoalitionCore, last: AnyRecord, group: Sequence[AnyRecord], keys: _Revocations
) -> bool:
    """Check whether a record (`last`) should not be renewed because a related record was revoked.

    This is true in either of these cases:

    - `last` was already renewed, and the renewal was revoked.
    - After `last` expired, another record of the same holder was revoked, in any coalition. Whoever revoked the
      holder's access would have skipped `last`, because it had already expired. Renewing `last` would restore that
      access.
    """
    if has_body_type(last, Offer):
        return False
    revoked = {_get_sort_key(other): at for other in group if (at := _get_revocation_time(core, other))}
    if any(order > _get_sort_key(last) for order in revoked):
        return True
    latest = max(revoked.values(), default=0)
    if has_body_type(last, Credential):
        latest = max(latest, keys.get(_identify_holder(last.body), 0))
    return latest >= compute_expiry_time(core, last)


def _get_revocation_time(core: CoalitionCore, record: AnyRecord) -> int:
    """Return the time of a record's latest revocation, or 0 if it is not revoked."""
    adverse = core.record_set.list_adverse_records({record.id})
    is_revoked = bool(adverse) and get_revocation_status(core, record) == "revoked"
    return max(revocation.header.at for revocation in adverse) if is_revoked else 0


def _identify_holder(credential: Credential) -> tuple[PublicKey, str, str]:
    # Trusted workloads share the node's key, but each is a separate holder.
    return credential.key, get_credential_environment(credential), parse_workload_name(credential.subject)


def _collect_key_revocations(core: CoalitionCore) -> _Revocations:
    times: _Revocations = {}
    for other in core.coalitions:
        for record in other.record_set.list_by_type(Credential):
            if at := _get_revocation_time(other, record):
                holder = _identify_holder(record.body)
                times[holder] = max(at, times.get(holder, 0))
    return times


def _build_expiring_item(
    core: CoalitionCore, record: AnyRecord, assets_by_subject: dict[bytes, str]
) -> ExpiringItem:
    kind, name, description = _describe_record(record, assets_by_subject)
    item = ExpiringItem(
        record.id.hex(),
        kind,
        name,
        description,
        record.member,
        _get_start_time(record),
        compute_expiry_time(core, record),
        core.coalition.hex(),
    )
    if has_body_type(record, Offer):
        terms = get_current_pool_tables(core.record_set).get(name)
        is_outdated = terms is None or compute_terms_digest(terms) != record.body.terms
        return replace(
            item, obstacle="the table definition has changed. Offer the table again" if is_outdated else ""
        )
    item = replace(item, needs_key="holder" if record.role == "subject" else "organization")
    if has_body_type(record, NodeCertificate):
        return replace(item, is_default=record.body.key == core.identity.signing_identity.signer.public_key)
    if has_body_type(record, Endorsement):
        return replace(item, obstacle="publish the vendor's current files with `comity reference endorse`")
    if has_body_type(record, Credential) and (workload := parse_workload_name(record.body.subject)):
        is_default = PRODUCTION in record.body.realms and item.needs_key == "organization"
        return replace(
            item, name=workload, what=f"the credential for workload {workload}", is_default=is_default
        )
    if (
        has_body_type(record, Credential)
        and record.body.key == core.identity.signing_identity.signer.public_key
    ):
        # Steps use the newest production credential, so renewing an older one would change their permissions.
        in_use = find_last_automation_credential(core)
        is_in_use = in_use is not None and in_use.id == record.id
        is_other_environment = in_use is None or get_credential_environment(
            in_use.body
        ) != get_credential_environment(record.body)
        is_default = is_in_use and item.needs_key == "organization"
        return replace(item, is_default=is_default, is_noticed=is_in_use or is_other_environment)
    return item


def _describe_record(
    record: AnyRecord, assets_by_subject: dict[bytes, str]
) -> tuple[ExpiringItemKind, str, str]:
    """Return the item kind, display name, and description for an expiring record."""
    body = record.body
    strip_prefix = partial(_strip_spiffe_prefix, record.member)
    if isinstance(body, NodeCertificate):
        return "certificate", strip_prefix(body.node), f"the certificate for {strip_prefix(body.node)}"
    if isinstance(body, Credential):
        return "credential", strip_prefix(body.subject), f"the credential for {strip_prefix(body.subject)}"
    if isinstance(body, Offer):
        return "offer", body.table, f"the offer for table {body.table}"
    if isinstance(body, Transition):
        assets = unescape_asset_names(body.asset)
        if body.type == "release":
            return "waiver", assets, f"the waiver for {assets}"
        destination = "another coalition" if body.type == "cross" else f"tier {body.tier_to}"
        return "agreement", assets, f"the agreement to move data to {destination} for {assets}"
    if not isinstance(body, Observation):
        noun = record.header.kind.replace("_", " ")
        return "reference", record.header.kind, f"the {noun} record {record.id.hex()[:12]}"
    if body.claim == RELEASED_TO:
        asset = unescape_asset_names(assets_by_subject.get(record.header.subject[0], "an asset"))
        return "agreement", asset, f"the agreement to share {asset} with {body.parameters.get(MEMBER)}"
    assets = unescape_asset_names(get_asset_pattern(body))
    return (
        "review",
        assets,
        f"the code {'authorship record' if body.claim == AUTHORED else 'review'} for {assets}",
    )


def _strip_spiffe_prefix(member: str, subject: str) -> str:
    return subject.removeprefix(f"spiffe://{member}/")


def _explain_renewal_blocker(core: CoalitionCore, item: ExpiringItem) -> str:
    if item.member != core.identity.member:
        return f"only {item.member} can renew it"
    if item.is_default and item.kind != "consent":
        return item.obstacle
    if core.restore_state.find_unconfirmed_restore() is not None:
        return (
            "it may have been revoked after the restored backup was taken. Confirm the restore first by"
            f" running: {core.restore_state.confirm_command}"
        )
    if core.record_set.is_distrusted_after_restore(bytes.fromhex(item.id)):
        return "it may have been withdrawn after the restored backup was taken. Sign a new one instead"
    return item.obstacle


def _attach_signed_record(core: CoalitionCore, item: ExpiringItem) -> ExpiringItem:
    record: AnyRecord | None = core.record_set.get(bytes.fromhex(item.id))
    if item.kind == "consent":
        record = _list_owner_policies(core, item.member)[-1]
    return replace(item, record=base64.b64encode(record.record.to_bytes()).decode()) if record else item


# Code reviews and release approvals, which are not in the governance log

_subjects_cache: Final[WeakKeyDictionary[CoalitionCore, tuple[int, dict[bytes, str]]]] = WeakKeyDictionary()


def _map_subjects_to_assets(core: CoalitionCore) -> dict[bytes, str]:
    """Return a lookup table from digest to asset ID, for the digests in release approvals and code reviews.

    A digest by which a record refers to something is called a *subject*, and records can be looked up by subject. The
    table has two kinds of subjects:

    - One for each asset that may need an approval before it is copied to a partner.
    - One for each current version of the code of this organization's assets.
    """
    period = core.clock.now() // SUBJECTS_CACHE_S
    if core in _subjects_cache and _subjects_cache[core][0] == period:
        return _subjects_cache[core][1]
    assets_by_subject: dict[bytes, str] = {}
    if any(bundle.policy.releases for bundle in core.policies):
        domains = (
            domain for member in core.record_set.epoch.members.values() for domain in member.namespaces
        )
        assets = (
            asset for domain in domains for asset in iter_domain_assets(core.store, domain, core.coalition)
        )
        assets_by_subject |= {compute_release_subject(asset): asset for asset in assets}
    if has_code_statements(core):
        own = iter_domain_assets(core.store, core.identity.member, core.coalition)
        assets_by_subject |= {
            source: asset for asset in own for source in _iter_latest_source_digests(core, asset)
        }
    if assets_by_subject:
        _subjects_cache[core] = period, assets_by_subject
    return assets_by_subject


def _iter_latest_source_digests(core: CoalitionCore, asset: str) -> Iterator[bytes]:
    heads = list_effective_heads(core, asset)[-1:]
    for version in core.record_set.get_all([head.actuation for head in heads], MaterializationRecord):
        for intent in core.record_set.get_all([version.body.intent], Intent):
            yield from (
                group.source for group in intent.body.classes if group.asset == asset and group.source
            )


def _is_own_or_code_statement(core: CoalitionCore, record: AnyRecord) -> bool:
    """Check whether a record was signed by this organization, or is anyone's statement about code.

    A statement about code is a signed code review or declaration of authorship.
    """
    return is_unexpired_code_statement(record, 0) or record.member == core.identity.member


def _list_own_release_approvals(core: CoalitionCore) -> list[VerifiedRecord[Observation]]:
    """List the records in which this organization approved sending copies of assets to partners.

    The records are looked up by signer rather than by asset, because an owner can approve copies of an asset that
    another member stores.
    """
    if not any(bundle.policy.releases for bundle in core.policies):
        return []
    own = core.store.find_by_kind("observation", coalition=core.coalition, member=core.identity.member)
    approvals = (record for record in own if record.header.outcome == "approved")
    return core.record_set.get_all(
        (r.id for r in approvals if RELEASED_TO.encode() in (r.body_bytes or b"")), Observation
    )


# Items that have no record of their own


def iter_expiring_consents(core: CoalitionCore, member: str) -> Iterator[ExpiringItem]:
    """Yield an `ExpiringItem` for each of a member's standing consents, which allow uses of its data in advance.

    A member publishes its consent settings in a record called an *owner policy*. The consents come from the latest such
    record, and short-lived ones are skipped. Each item's start time is the time of the first owner policy that
    contained the same consent with the same expiry.
    """
    policies = _list_owner_policies(core, member)
    if (
        not policies
        or _is_revoked_or_withdrawn(core, policies[-1])
        or not is_signed_by_current_key(policies[-1], core.record_set)
    ):
        return
    for consent in (consent for consent in policies[-1].body.consents if consent.mode == "standing"):
        began = next(policy.header.at for policy in policies if consent in policy.body.consents)
        if consent.until - began < SHORT_LIFETIME_S:
            continue
        name = consent.data_class
        description = f"the standing consent for {'all data classes' if name == '*' else name}"
        item = ExpiringItem(
            _compute_item_id(core.coalition, name, consent.until),
            "consent",
            name,
            description,
            member,
            began,
            consent.until,
        )
        yield replace(item, coalition=core.coalition.hex(), needs_key="organization", is_default=True)


def _list_owner_policies(core: CoalitionCore, member: str) -> list[VerifiedRecord[OwnerPolicy]]:
    own = (record for record in core.record_set.list_by_type(OwnerPolicy) if record.member == member)
    return sorted(own, key=lambda record: record.header.number)


def iter_expiring_recognitions(core: CoalitionCore) -> Iterator[ExpiringItem]:
    remedy = "change its `until` date under [[recognises]] in the policy, then publish the policy"
    recognitions = (entry for bundle in core.policies for entry in bundle.policy.recognises)
    for entry in (entry for entry in recognitions if entry.not_after):
        name = entry.name
        times = (entry.made, entry.not_after)
        item = ExpiringItem(
            _compute_item_id(entry.coalition, name, entry.not_after),
            "recognition",
            name,
            f"the recognition of coalition {name}",
            core.identity.member,
            *times,
        )
        yield replace(item, coalition=core.coalition.hex(), obstacle=remedy)


def list_expiring_tokens(home: NodeDirectory, member: str) -> list[ExpiringItem]:
    """List the node's worker tokens with their expiry times, skipping short-lived tokens.

    If any token is corrupted, the list is empty. `comity node doctor` reports the corruption.
    """
    with suppress(ConfigError):
        items = (
            build_expiring_token_item(token, member) for token in list_tokens(home) if token.trust is None
        )
        return [item for item in items if not item.is_short_lived]
    return []


def build_expiring_token_item(token: WorkerToken, member: str) -> ExpiringItem:
    description = f"the token for worker {token.name}"
    return ExpiringItem(
        _compute_item_id(b"", token.name, token.ends),
        "token",
        token.name,
        description,
        member,
        token.issued,
        token.ends,
    )


def _compute_item_id(scope: bytes, name: str, expiry: int) -> str:
    return sha256(encode([scope, name, expiry])).hex()
