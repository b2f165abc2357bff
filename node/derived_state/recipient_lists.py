"""Finds the owners who must consent before data shared with `comity share --to` is passed to another member.

Spec: docs/spec/sharing.md section 5.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple, TypeAlias

from comity.attestation.state_machines.releases import find_consenting_owners, find_release_needs
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import find_lost_origin, iter_cross_coalition_inputs
from comity.node.core.heads import resolve_effective_head
from comity.node.core.partner_listings import index_share_terms
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.decision_inputs.vouchers import is_placeholder_owner
from comity.protocol.exchange.frames import ShareTerms
from comity.protocol.serialization.identifiers import get_member_id

ANY_ASSET: Final = ""
CACHED_VERSIONS_MAX: Final = 200_000
"""Maximum number of versions per coalition whose upstream sources are cached. Exceeding it clears the cache."""

_CoalitionVersion: TypeAlias = tuple[CoalitionCore, VersionRecord]
_Sources: TypeAlias = frozenset[tuple[str, str]]
"""The assets in a version's lineage, as (writer, asset). `ANY_ASSET` marks lineage that cannot be traced."""


class Exclusion(NamedTuple):
    """A partner's asset that is shared with some members, but not with the intended recipient of a copy.

    If this node doesn't know whom the partner shares its assets with, `asset` is the placeholder `ANY_ASSET`.
    """

    core: CoalitionCore
    owner: str
    asset: str


def find_exclusions(core: CoalitionCore, version: VersionRecord, receiver: str) -> list[Exclusion]:
    """Return an `Exclusion` for each owner that must still consent before `receiver` may receive a version."""
    exclusions = [entry for entry in _list_exclusions(core, receiver) if entry.owner != receiver]
    if not exclusions:
        return []
    sources = _trace_sources((core, version))
    writers = {writer for writer, _ in sources}
    applicable = {
        entry.owner: entry
        for entry in exclusions
        if (entry.owner, entry.asset) in sources
        or (entry.owner, ANY_ASSET) in sources
        or (entry.asset == ANY_ASSET and entry.owner in writers)
    }
    if not applicable:
        return []
    for coalition in core.coalitions.list_active_cores():
        for owner in find_consenting_owners(coalition.record_set, version, receiver, core.clock.now()):
            applicable.pop(owner, None)
    return [applicable[owner] for owner in sorted(applicable)]


def find_source_writers(core: CoalitionCore, version: VersionRecord) -> set[str]:
    """Return the members whose recipient lists can apply to a version."""
    return {writer for writer, _ in _trace_sources((core, version))}


class PendingForward(NamedTuple):
    """A partner's latest version of a shared asset, and the recipients that need this organization's consent."""

    version: VersionRecord
    receivers: list[str]


def find_recipients_awaiting_consent(core: CoalitionCore, owner: str) -> dict[str, tuple[str, ...]]:
    """Map each asset that isn't shared with `owner` to those of its recipients that still need that owner's consent."""
    listings = (
        listing for node, listing in core.partner_shares.by_node.items() if get_member_id(node) == owner
    )
    if not _has_releases(core) and not any(
        terms.is_restricted for listing in listings for terms in listing.terms
    ):
        return {}
    awaiting: dict[str, tuple[str, ...]] = {}
    for asset, share in core.shares.items():
        version = _find_latest_version(core, asset) if share.is_restricted and owner not in share.to else None
        if version is None:
            continue
        receivers: list[str] = []
        for name in share.to:
            if name not in core.record_set.epoch.members:
                continue
            is_excluded = any(entry.owner == owner for entry in find_exclusions(core, version, name))
            if _is_consent_missing(core, version, name, owner, is_excluded=is_excluded):
                receivers.append(name)
        if receivers:
            awaiting[asset] = tuple(receivers)
    return awaiting


def iter_pending_forwards(core: CoalitionCore) -> Iterator[PendingForward]:
    """Yield the partners' shared assets that some recipient can't fetch until this organization consents.

    The recipients are those that the partner's node last reported. The need for consent follows from this node's own
    records and recipient lists.
    """
    own_member = core.identity.member
    members = core.record_set.epoch.members.keys()
    if own_member not in members:
        return
    for asset, terms in index_share_terms([core.partner_shares]).items():
        listed = members if terms.is_shared and not terms.is_restricted else members & set(terms.recipients)
        third_parties = sorted(listed - {own_member, core.record_set.epoch.find_asset_writer(asset)})
        version = _find_latest_version(core, asset) if third_parties else None
        if version is None or version.member not in members:
            continue
        receivers = [
            name
            for name in third_parties
            if _is_consent_missing(
                core, version, name, own_member, is_excluded=_is_excluded_by_own_list(core, version, name)
            )
        ]
        if receivers:
            yield PendingForward(version, receivers)


def _find_latest_version(core: CoalitionCore, asset: str) -> VersionRecord | None:
    """Return the version that is in effect in an asset's last partition."""
    head = core.store.find_last_head(asset, core.coalition)
    effective = resolve_effective_head(core.record_set, head) if head is not None else None
    return core.record_set.get(effective.actuation, MaterializationRecord) if effective is not None else None


def _has_releases(core: CoalitionCore) -> bool:
    return any(bundle.policy.releases for bundle in core.policies)


def _is_consent_missing(
    core: CoalitionCore, version: VersionRecord, receiver: str, owner: str, *, is_excluded: bool
) -> bool:
    """Check whether a copy needs an owner's consent, either under a policy or because its list excludes `receiver`.

    The result is false if the copy would be refused even with that consent.
    """
    governance = core.record_set.get_governance()
    if governance is None or not (is_excluded or _has_releases(core)):
        return False
    needs = find_release_needs(core.record_set, governance, version, receiver, core.clock.now())
    return (is_excluded or owner in needs.owners) and not needs.withheld and not needs.out_of_date


def _is_excluded_by_own_list(core: CoalitionCore, version: VersionRecord, receiver: str) -> bool:
    """Check whether a partner's node would report this organization in `find_exclusions`."""
    own_member = core.identity.member
    shares = (*core.shares.values(), *core.stopped_shares.values())
    excluded = {share.asset for share in shares if share.is_restricted and receiver not in share.to}
    if not excluded:
        return False
    sources = _trace_sources((core, version))
    if not any((own_member, asset) in sources for asset in (*excluded, ANY_ASSET)):
        return False
    return own_member not in find_consenting_owners(core.record_set, version, receiver, core.clock.now())


def _list_exclusions(core: CoalitionCore, receiver: str) -> Iterator[Exclusion]:
    """Yield an `Exclusion` for each asset that a partner shares with some members, but not with `receiver`.

    This includes shares in coalitions that this node has left.
    """
    restricted = _list_restricted_shares(core)
    allowed = {terms.asset for _, _, terms in restricted if terms.is_shared and receiver in terms.recipients}
    for coalition, owner, terms in restricted:
        if terms.asset not in allowed:
            yield Exclusion(coalition, owner, terms.asset)
    for coalition in core.coalitions.list_active_cores():
        for owner in _find_unknown_owners(coalition):
            yield Exclusion(coalition, owner, ANY_ASSET)


def _list_restricted_shares(core: CoalitionCore) -> list[tuple[CoalitionCore, str, ShareTerms]]:
    """List the coalition, owner, and terms of each partner's share that is restricted to some members."""
    restricted: list[tuple[CoalitionCore, str, ShareTerms]] = []
    for coalition in core.coalitions:
        for node, listing in coalition.partner_shares.by_node.items():
            restricted.extend(
                (coalition, get_member_id(node), terms) for terms in listing.terms if terms.is_restricted
            )
    return restricted


def _find_unknown_owners(core: CoalitionCore) -> set[str]:
    """Return the partners for which this node no longer knows whom they share their assets with.

    That information can be lost through a restore from backup or a corrupted file. A partner is omitted from the result
    once it has sent the information again.
    """
    stored = core.partner_shares
    restores = len(core.restore_state.read_restores())
    if not restores and not stored.was_damaged:
        return set()
    current = {
        get_member_id(node) for node, listing in stored.by_node.items() if listing.restores == restores
    }
    return core.record_set.epoch.members.keys() - current - {core.identity.member}


def _trace_sources(newest: _CoalitionVersion) -> _Sources:
    """Collect the assets that a version is derived from, visiting each ancestor once."""
    cache = newest[0].traced_sources
    if len(cache) > CACHED_VERSIONS_MAX:
        cache.clear()
    traced: dict[bytes, _Sources] = {}
    expanded: dict[bytes, tuple[list[_CoalitionVersion], _Sources]] = {}
    pending = [newest]
    while pending:
        core, version = entry = pending.pop()
        if version.id in cache:
            traced[version.id] = cache[version.id]
        if version.id in traced:
            continue
        if version.id not in expanded:
            expanded[version.id] = _find_parents(core, version)
            pending += [entry, *expanded[version.id][0]]
            continue
        parents, untraceable = expanded.pop(version.id)
        inherited = untraceable.union(*(traced[parent.id] for _, parent in parents))
        sources = traced[version.id] = _derive_sources(core, version, inherited)
        # Missing records may still arrive, so only complete results are cached.
        if all(asset != ANY_ASSET for _, asset in sources):
            cache[version.id] = sources
    return traced[newest[1].id]


def _find_parents(core: CoalitionCore, version: VersionRecord) -> tuple[list[_CoalitionVersion], _Sources]:
    """Return a version's direct inputs (parents), and placeholders for any parents whose records are missing.

    A missing parent could be any asset that belongs to one of the version's owners. The placeholders are therefore
    `(owner, ANY_ASSET)` pairs, one for each owner.
    """
    body = version.body
    ids = set(body.inputs)
    if body.previous is not None and body.content.media_type.endswith(OLDER_ROWS_SUFFIX):
        ids.add(body.previous)
    parents = [(core, parent) for parent in core.record_set.get_all(sorted(ids), MaterializationRecord)]
    untraceable = set(_get_owners(version) if len(parents) < len(ids) else ())
    crossed = [
        core.coalitions.find_versions_in_slot(slot) for _, slot in iter_cross_coalition_inputs(core, version)
    ]
    parents += [records[0] for records in crossed if records]
    if not all(crossed) or find_lost_origin(core, version) is not None:
        untraceable.update(_expand_owners(core, version))
    return parents, frozenset((owner, ANY_ASSET) for owner in untraceable)


def _get_owners(version: VersionRecord) -> tuple[str, ...]:
    return version.header.governance.owners if version.header.governance is not None else ()


def _expand_owners(core: CoalitionCore, version: VersionRecord) -> Iterator[str]:
    """List a version's owners. An owner that represents another coalition is replaced by that coalition's members."""
    for owner in _get_owners(version):
        yield owner
        for other in core.coalitions.list_other_cores(core):
            if is_placeholder_owner(owner, other.coalition):
                yield from other.record_set.epoch.members


def _derive_sources(core: CoalitionCore, version: VersionRecord, inherited: _Sources) -> _Sources:
    """Compute the assets that a version is derived from, for deciding who may receive the version.

    `inherited` contains the same result for the version's direct inputs. That set is adjusted in three ways:

    - An asset is removed if its owner waived the right to consent.
    - An asset is removed if it belongs to the version's writer, because that writer chose the version's recipients
      itself.
    - The version's own asset is added.
    """
    exempt = {version.member}
    for coalition, counterpart in list_records_across_coalitions(core, version) if inherited else ():
        inputs = coalition.record_set.get_all(counterpart.body.inputs, MaterializationRecord)
        owners_before = {owner for parent in inputs for owner in _get_owners(parent)}
        exempt |= owners_before.difference(_get_owners(counterpart))
    sources = {(writer, asset) for writer, asset in inherited if writer not in exempt}
    return frozenset({*sources, (version.member, version.body.asset)})
