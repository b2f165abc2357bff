"""Looks up the filter lists that policies use, and the lists' latest records."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from itertools import chain, product

from comity.attestation.evaluation.evaluation_context import CompiledPolicy
from comity.attestation.policy.count_lint import list_rule_obligations
from comity.attestation.policy.rules import ParsedRule
from comity.attestation.policy.satisfiability import is_satisfiable_for_assets
from comity.attestation.policy.vocabulary import PolicyNames
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.export_entries import has_wildcard
from comity.node.derived_state.list_settings import parse_list_names
from comity.node.derived_state.versions import find_latest_version_records
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import OwnerPolicy, Policy
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    get_grace_period_days,
    resolve_obligation_columns,
)
from comity.protocol.limits import BODY_BYTES_MAX
from comity.protocol.serialization.encoding import decode, encode
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


def collect_applied_restrictions(core: CoalitionCore, versions: Iterable[AnyRecord]) -> list[Obligation]:
    """Return the obligations, such as row filters, that were applied to the given versions.

    Versions that contain none of this organization's data are skipped.
    """
    restrictions: list[Obligation] = []
    for version in versions:
        state = version.header.governance
        if state is not None and core.identity.member in state.owners:
            restrictions.extend(state.restrictions)
    return restrictions


def get_filter_list_names(obligations: Iterable[Obligation | CodedReason]) -> list[str]:
    """Return the names of the opt-out and consent lists that the obligations filter by."""
    return [str(each.parameters.get("list")) for each in obligations if each.code in LIST_FILTERS]


def get_filter_list_ids(core: CoalitionCore, obligations: Iterable[Obligation | CodedReason]) -> set[str]:
    return {resolve_asset_id(core, name) for name in get_filter_list_names(obligations)}


def find_latest_list_records(
    core: CoalitionCore, name: str, realm: str
) -> list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
    """Return the materialization records of a filter list's latest version, one per coalition that has it.

    Each item is a pair of the coalition's core (the object that manages its records) and the record.
    """
    return find_latest_version_records(core, resolve_asset_id(core, name), "", realm)


def find_withdrawal_period_days(core: CoalitionCore, table: str, list_id: str, code: str) -> list[int | None]:
    """Return the `within_days` of each current rule that can filter a table with a list. It is `None` if unset."""
    return [
        get_grace_period_days(code, obligation.parameters)
        for obligation in find_current_list_obligations(core, table)
        if obligation.code == code and list_id in get_filter_list_ids(core, [obligation])
    ]


def find_current_list_obligations(
    core: CoalitionCore, asset: str, codes: tuple[str, ...] = LIST_FILTERS
) -> list[Obligation]:
    """Return the list filters, or the obligations with `codes`, that the active policies can place on an asset."""
    obligations: list[Obligation] = []
    for coalition in core.coalitions.list_active_cores():
        for policy in coalition.policies:
            obligations += find_filter_list_obligations(policy, asset, codes)
    return obligations


def find_filter_list_obligations(
    bundle: CompiledPolicy, asset: str, codes: tuple[str, ...] = LIST_FILTERS
) -> list[Obligation]:
    """Return the same for the obligations that one policy's rules can place on an asset."""
    rule = bundle.find_asset_rule(asset)
    demands = (
        _index_rules_by_pattern(encode(bundle.policy), codes).get(rule.pattern, [])
        if rule is not None
        else []
    )
    return [
        obligation
        for obligation, parsed_rule in demands
        if is_satisfiable_for_assets((asset, get_extract_source(asset) or asset), parsed_rule.policy)
    ]


def list_filtered_assets(core: CoalitionCore) -> list[str]:
    """Return the IDs of this organization's assets whose own entries in a coalition's policies have a list filter."""
    assets: set[str] = set()
    for bundle in core.policies:
        for pattern in _index_rules_by_pattern(encode(bundle.policy)):
            asset = f"{core.identity.member}/{AssetName.from_id(pattern).path}"
            if not has_wildcard(pattern) and matches_pattern(pattern, asset):
                assets.add(asset)
    return sorted(assets)


def list_patterns_with_obligations(core: CoalitionCore, codes: tuple[str, ...]) -> set[str]:
    """Return the patterns of the entries on which a current rule can place one of the given obligations."""
    patterns: set[str] = set()
    for coalition in core.coalitions.list_active_cores():
        for bundle in coalition.policies:
            patterns.update(_index_rules_by_pattern(encode(bundle.policy), codes))
    return patterns


def is_filter_list(core: CoalitionCore, asset: str) -> bool:
    """Check whether a policy in any of the node's coalitions filters rows with an asset, which is given by its ID."""
    return asset in list_policy_filter_lists(core)


def list_policy_filter_lists(core: CoalitionCore) -> set[str]:
    """Return the IDs of the assets with which a policy in any of the node's coalitions filters rows."""
    lists = set[str]()
    for coalition in core.coalitions:
        for bundle in coalition.policies:
            demands = chain.from_iterable(_index_rules_by_pattern(encode(bundle.policy)).values())
            lists |= get_filter_list_ids(core, (obligation for obligation, _ in demands))
    return lists


def list_filter_id_columns(core: CoalitionCore, list_id: str = "") -> set[str]:
    """Return the columns that the policies of the node's active coalitions compare with a given list, or any list."""
    columns = set[str]()
    for coalition in core.coalitions.list_active_cores():
        for bundle in coalition.policies:
            for obligation, _ in chain.from_iterable(_index_rules_by_pattern(encode(bundle.policy)).values()):
                if not list_id or list_id in get_filter_list_ids(core, [obligation]):
                    columns.update(resolve_obligation_columns(obligation.parameters))
    return columns


def list_lists_in_use(core: CoalitionCore) -> set[str]:
    """Return the IDs of the lists with which a current policy, or an owner's rules, filter rows."""
    texts: set[str] = set()
    for coalition in core.coalitions:
        texts.update(bundle.policy.rules for bundle in coalition.policies)
        texts.update(record.body.rules for record in coalition.record_set.list_by_type(OwnerPolicy))
    names: set[str] = set()
    for text, code in product(texts, LIST_FILTERS):
        names |= parse_list_names(text, code)
    return {resolve_asset_id(core, name) for name in names}


@lru_cache(maxsize=32)
def _index_rules_by_pattern(
    encoded: bytes, codes: tuple[str, ...] = LIST_FILTERS
) -> dict[str, list[tuple[Obligation, ParsedRule]]]:
    """Index a policy's obligations that have one of the given codes by the asset pattern that they apply to.

    The policy is passed as encoded bytes. Each key is the pattern of an `[[assets]]` entry, and each value is a list of
    `(obligation, rule)` pairs.
    """
    policy = decode(encoded, Policy, BODY_BYTES_MAX)
    lists = dict[str, list[tuple[Obligation, ParsedRule]]]()
    for demand in list_rule_obligations(policy.rules, PolicyNames.from_policy(policy, None)):
        code = demand.obligation.code
        if code in LIST_FILTERS and not isinstance(demand.obligation.parameters.get("list"), str):
            continue
        if code in codes and demand.entry is not None:
            lists.setdefault(demand.entry[1].pattern, []).append((demand.obligation, demand.parsed_rule))
    return lists
