"""Implements the node's side of `comity code`, for someone who is inspecting code or about to sign a review.

The code comes from a checkout or from an intent. This module compares it with the code of the steps that are waiting
for a review, and reports whether a review would be valid. These functions run on the worker thread.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Final, TypeAlias

from comity.attestation.authority.credentials import CredentialChain
from comity.node.client.code_schemas import AssetCodeDetails, CodeRequest, CodeStatement
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import CodedReason
from comity.node.core.code_file_lists import (
    find_stored_file_lists,
    index_file_lists,
    read_file_digests,
    store_file_lists,
)
from comity.node.core.code_statements import list_code_statements
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import require_governance, resolve_asset_id
from comity.node.derived_state.code_reviews import (
    CodeReviewState,
    build_statement_summary,
    diff_file_lists,
    format_code_changes,
    list_missing_reviews,
    validate_credential_chain,
)
from comity.node.derived_state.intent_status import is_intent_open
from comity.node.store.queries import iter_domain_assets
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.code_reviews import REVIEWED
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name
from comity.protocol.serialization.verified import VerifiedRecord

REQUESTS_MAX: Final = 8
"""How many of an asset's latest requests are compared with a checkout. This covers production and a few previews."""
RECENT_MAX: Final = 64
"""How many of the latest requests are searched for an asset's full name."""
STATEMENTS_LISTED_MAX: Final = 1_000
"""The maximum number of code statements to list, newest first. At 64 digests each, they fill a third of the maximum
response size.
"""

_AssetLister: TypeAlias = Callable[[str], set[str]]
_PendingReview: TypeAlias = tuple[VerifiedRecord[Intent], bytes, CodedReason]


def _resolve_asset_ids(
    core: CoalitionCore, request: CodeRequest, list_assets: _AssetLister
) -> dict[str, str]:
    """Map each asset name in a `comity code` request to the asset's full ID.

    If the user selected assets with a wildcard pattern, a name may lack its leading path segments. Such a name is
    completed by finding a known asset that ends with the name and matches the pattern.
    """
    ids: dict[str, str] = {}
    for name in request.sources.assets:
        asset, pattern, *_ = (*name.split(" "), "")
        asset = ids[name] = resolve_asset_id(core, asset)
        domain, suffix = AssetName.from_id(asset).member, f"/{split_asset_name(asset)[-1]}"
        if "*" in pattern and asset not in list_assets(domain):
            matches = (
                full
                for full in list_assets(domain)
                if full.endswith(suffix) and matches_pattern(pattern, full)
            )
            ids[name] = min(matches, default=asset)
    return ids


def _list_known_assets(core: CoalitionCore, domain: str) -> set[str]:
    """Return the assets in a domain that have a version, plus the assets in recent requests."""
    newest = core.store.find_by_kind("intent", coalition=core.coalition, limit=RECENT_MAX)
    intents = core.record_set.get_all((record.id for record in newest), Intent)
    recent = {group.asset for intent in intents for group in intent.body.classes}
    return recent.union(iter_domain_assets(core.store, domain, core.coalition))


def save_and_inspect_code(core: CoalitionCore, request: CodeRequest) -> list[AssetCodeDetails]:
    """Save a checkout's file lists on the node, and return the same result as `inspect_code`."""
    results = inspect_code(core, request)
    store_file_lists(
        core, request.sources, _resolve_asset_ids(core, request, cache(partial(_list_known_assets, core)))
    )
    return results


def inspect_code(core: CoalitionCore, request: CodeRequest) -> list[AssetCodeDetails]:
    """Return the review status of the code for each asset in a request, in the request's order.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, `not_found`, or `governance_missing`.
    """
    list_assets = cache(partial(_list_known_assets, core))
    assets = _resolve_asset_ids(core, request, list_assets)
    digests = request.sources.compute_digests(assets)
    lists = index_file_lists(request.sources)
    codes = [
        CodeReviewState(core, asset, digests.get(name), checkout_lists=lists[name])
        for name, asset in assets.items()
    ]
    if request.intent:
        intent = core.record_set.get(parse_hex_id(request.intent, "intent"), Intent)
        if intent is None:
            raise RequestRefusedError(
                "not_found", f"This node has no intent with the ID {request.intent[:16]}.", 404
            )
        sources = {group.asset: group.source for group in intent.body.classes}
        codes += [CodeReviewState(core, asset, source, intent) for asset, source in sources.items()]
    chain = (
        validate_credential_chain(core, parse_hex_id(request.credential, "credential"))
        if request.credential
        else ""
    )
    if request.credential and core.record_set.edition < Edition.FOURTH:
        chain = f"the coalition {core.name} does not support code reviews yet; run `comity coalition upgrade`"
    pending_reviews: dict[bytes, dict[str, list[_PendingReview]]] = {}
    return [_inspect_asset_code(code, chain, request.claim, pending_reviews, list_assets) for code in codes]


def _inspect_asset_code(
    code: CodeReviewState,
    chain: CredentialChain | str,
    claim: str,
    pending_reviews: dict[bytes, dict[str, list[_PendingReview]]],
    list_assets: _AssetLister,
) -> AssetCodeDetails:
    """Return the review status of one asset's code, and whether pending requests have the same code.

    `pending_reviews` is a cache that is shared between calls. It lists the outputs that are waiting for a review, keyed
    by intent ID and then by asset.
    """
    core = code.core
    asset = code.asset
    intent_ids = core.store.find_intent_ids(core.coalition, asset=asset, limit=REQUESTS_MAX)
    for intent in core.record_set.get_all(
        (intent_id for intent_id in intent_ids if intent_id not in pending_reviews), Intent
    ):
        pending_by_asset = pending_reviews[intent.id] = {}
        if is_intent_open(core, intent):
            for group, need in list_missing_reviews(core, intent):
                pending_by_asset.setdefault(group.asset, []).append((intent, group.source or b"", need))
    waiting = [entry for intent in intent_ids for entry in pending_reviews.get(intent, {}).get(asset, ())]
    same_code = [
        (CodeReviewState(core, asset, source, intent), need)
        for intent, source, need in waiting
        if source == code.source
    ]
    problem = chain if isinstance(chain, str) else code.explain_invalid_statement(chain, claim)
    note = ""
    if isinstance(chain, CredentialChain) and claim == REVIEWED and same_code and not problem:
        problem, note = _check_review_against_requests(code, chain, waiting, same_code)
    if waiting and not same_code and code.intent is None:
        intent, source, _ = waiting[0]
        changes = diff_file_lists(core, find_stored_file_lists(core, asset, source), code.file_lists)
        differences = (
            f"Differences in your checkout: {format_code_changes(changes)}"
            if changes
            else "This node does not have that request's file list"
        )
        note = (
            f"the pending request {intent.id.hex()[:16]} has a different code digest, {source.hex()[:16]}."
            f" {differences}"
        )
    elif not intent_ids and code.source is not None:
        suffix = f"/{split_asset_name(asset)[-1]}"
        full_names = [
            name
            for name in list_assets(AssetName.from_id(asset).member)
            if name.endswith(suffix) and name != asset
        ]
        if full_names := [name for name in full_names if find_stored_file_lists(core, name, code.source)]:
            note = (
                f"this node has this code on record for {min(full_names)}, and a review of {asset} does not cover"
                " that asset"
            )
    governance = require_governance(core)
    is_covered = governance.is_governed(asset) and core.record_set.epoch.find_asset_writer(asset) is not None
    return {
        **code.to_summary(same_code[0][1] if same_code else None),
        "files": sorted(read_file_digests(core, code.file_lists)) if code.file_lists is not None else None,
        "is_decided_here": bool(intent_ids) or is_covered,
        "is_awaited": bool(same_code),
        "problem": problem,
        "note": note,
    }


def _check_review_against_requests(
    code: CodeReviewState,
    chain: CredentialChain,
    waiting: list[_PendingReview],
    same_code: list[tuple[CodeReviewState, CodedReason]],
) -> tuple[str, str]:
    """Check whether a code review would unblock the pending intents that run the reviewed code.

    `chain` is the reviewer's credential, together with the credentials that it was delegated from. Return two messages,
    either of which may be empty:

    - the reason why the review wouldn't unblock the intents, and
    - a warning that an intent is in a preview that the reviewer's credential doesn't cover.
    """
    problem = note = ""
    # A review that doesn't apply to a preview is still valid in the environments that its credential covers.
    realms = {intent.header.realm for intent, source, _ in waiting if source == code.source}
    if uncovered := {
        realm
        for realm in realms
        if realm.startswith("preview/") and realm not in chain.subject_credential.realms
    }:
        note = (
            f"the review will not apply to the request in {min(uncovered)}, because the credential does not"
            " cover that environment"
        )
    applicable = [
        (other, need)
        for other, need in same_code
        if other.intent and other.intent.header.realm not in uncovered
    ]
    if applicable and not any(other.can_satisfy_need(chain, other_need) for other, other_need in applicable):
        pending_code, need = applicable[0]
        problem = (
            pending_code.explain_invalid_statement(chain)
            or f"the request is waiting for {need.message}, and this review does not qualify"
        )
    return problem, note


def describe_code_statements(core: CoalitionCore) -> list[CodeStatement]:
    return [
        build_statement_summary(core, record)
        for record in list_code_statements(core, "", STATEMENTS_LISTED_MAX)
    ]
