"""Provides a permitted step with its pseudonym keys, its filter lists, and its inputs' masked columns."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Final, Literal, TypeAlias

from comity.node.access_checks.authorization import AccessGrant, authorize_access
from comity.node.access_checks.list_trust import require_governed_list, require_no_loss
from comity.node.access_checks.request import AccessRequest, list_step_permits
from comity.node.client.permit_values import FilterListValues, PermitValues, compute_pseudonym_key_id
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.assets import require_governance, resolve_asset_id
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.filter_lists import get_filter_list_names
from comity.node.derived_state.step_responses import PERMITTED_OUTCOMES
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting.filter_lists import (
    find_filter_list_version,
    require_withdrawal_period_support,
)
from comity.node.intents.execution.list_indexes import list_compared_indexes
from comity.node.intents.execution.list_uses import track_extracts
from comity.node.intents.execution.masked_inputs import InputMaskingAnalyzer, get_key_environment
from comity.node.intents.execution.pseudonym_holders import require_outputs_separate
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir import data_keys, subject_indexes
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.value_obligations import (
    OWN,
    PSEUDONYM,
    SHARED,
    WITHOUT_LISTED,
    get_grace_period_days,
)
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import VerifiedRecord

_SHARED_KEY_PATTERN: Final = re.compile(r"key\s*=\s*\W{0,2}shared")


@dataclass(frozen=True, slots=True)
class RequiredList:
    """The index of a filter list that a step needs, and the indexes that the checks will compare it with."""

    index: bytes
    in_any_spelling: bool
    compared: set[bytes]


LoadedLists: TypeAlias = Mapping[tuple[bytes, bool], FilterListValues | ConfigError]
"""The result of loading each `RequiredList`, by its `index` and `in_any_spelling`."""


def find_required_lists(core: CoalitionCore, home: NodeDirectory, intent: bytes) -> list[RequiredList]:
    """Return the filter lists to load for a step. `build_permit_values` decides whether the step gets them."""
    core = core.coalitions.find_core_with_record(intent, core)
    response = decisions.resolve_step_decision(core, intent)
    required: list[RequiredList] = []
    for name in _list_filter_names(response):
        found = find_filter_list_version(core, intent, name)
        if found is not None and (index := found[1].body.subjects) is not None:
            compared = list_compared_indexes(core, home, found[1].body.asset, found[1].header.realm)
            required.append(
                RequiredList(index, bool(_list_outputs_with_opt_out_list(response, name)), compared)
            )
    return required


def load_required_lists(home: NodeDirectory, required: Iterable[RequiredList]) -> LoadedLists:
    """Load filter lists, and cache their comparisons. Call this outside the worker thread."""
    loaded: dict[tuple[bytes, bool], FilterListValues | ConfigError] = {}
    for each in required:
        key = (each.index, each.in_any_spelling)
        try:
            loaded[key] = subject_indexes.load_filter_list_values(
                home, each.index, match_any_spelling=each.in_any_spelling
            )
        except ConfigError as exc:
            loaded[key] = exc
        subject_indexes.cache_index_comparisons(home, each.index, each.compared)
    return loaded


def build_permit_values(
    core: CoalitionCore, home: NodeDirectory, intent: bytes, loaded: LoadedLists
) -> PermitValues:
    """Return the pseudonym keys and filter lists that a step needs, and the masking that its inputs already have.

    Keys and lists are returned only while the step's permits are valid. As an exception, work that has already started
    can get them after a permit expires, until the intent expires. The lists in `loaded` were read before this call, so
    nothing slow comes between the access check and the response.

    It is normally an error if the node lacks a required pseudonym key. The exception is a key that is needed only for
    query extracts whose source tables are already pseudonymized. Those tables must use the same kind of key: either the
    organization's own, or one shared with partners.

    Raises:
        `RequestRefusedError`: `not_permitted`, `key_not_shared`, `list_unusable`, or any refusal from
            `authorize_access`, `require_no_loss`, or `InputMaskingAnalyzer.find_upstream_masking`. The code is
            `crossing_not_possible` if a coalition's protocol version is too old to enforce a list's grace period for
            consent withdrawals.
    """
    core = core.coalitions.find_core_with_record(intent, core)
    response = decisions.resolve_step_decision(core, intent)
    intent_record = core.record_set.get(intent, Intent)
    if response.outcome not in PERMITTED_OUTCOMES or intent_record is None:
        raise RequestRefusedError("not_permitted", "The intent has no permit.")
    obligations = [obligation for output in response.outputs for obligation in output.obligations]
    kinds = {
        str(obligation.parameters.get("key", OWN))
        for obligation in obligations
        if obligation.code == PSEUDONYM
    }
    lists = _list_filter_names(response)
    if any(
        get_grace_period_days(obligation.code, obligation.parameters) is not None
        for obligation in obligations
    ):
        for coalition, _ in list_linked_intents(core, intent):
            require_withdrawal_period_support(coalition)
    # Without keys or lists, the response only describes the masking of the inputs, so no access check is needed.
    grant = (
        authorize_access(AccessRequest("values", core, permits=list_step_permits(core, intent)))
        if kinds or lists
        else None
    )
    if OWN in kinds:
        data_keys.ensure_data_secret(home)

    @cache
    def get_key_id(kind: str) -> str:
        with contextlib.suppress(RequestRefusedError, ConfigError):
            return compute_pseudonym_key_id(_derive_pseudonym_key(core, home, intent_record, kind)).hex()
        return ""

    step = InputMaskingAnalyzer(core, intent_record, response, get_key_id)
    values = PermitValues({}, {}, *step.find_upstream_masking())
    for kind in sorted(kinds):
        if grant is not None and (get_key_id(kind) or not _has_pseudonyms_already(values, response, kind)):
            values.keys[kind] = _get_authorized_pseudonym_key(grant, home, intent_record, kind)
    # `comity export` is checked when it sends its file.
    if find_route(core, intent) is None:
        require_outputs_separate(core, response, values)
    if grant is None:
        return values
    for name in lists:
        exports = _list_outputs_with_opt_out_list(response, name)
        listed = _get_authorized_list(grant, loaded, step, intent, name, in_any_spelling=bool(exports))
        filters = [each.parameters for each in obligations if each.parameters.get("list") == name]
        columns = {parameters.get("column") for parameters in filters}
        values.lists[name] = replace(listed, filters_several_columns=len(columns) > 1)
        if exports and (version := find_filter_list_version(core, intent, name)):
            # The permit may cite an earlier version than the latest, which is the one that a start checks.
            require_no_loss(core, home, version[1])
            track_extracts(core, home, version[1], _select_production_extracts(intent_record, exports))
    return values


def _list_filter_names(response: StepResponse) -> list[str]:
    names: set[str] = set()
    for output in response.outputs:
        names.update(get_filter_list_names(output.obligations))
    return sorted(names)


def _select_production_extracts(intent: VerifiedRecord[Intent], assets: set[str]) -> set[str]:
    """Return the outputs among `assets` that are extracts for agents' or pooled queries, or nothing in a preview."""
    if intent.header.realm != PRODUCTION:
        return set()
    offered = {group.asset for group in intent.body.classes if group.media_type == OFFER_EXTRACT_MEDIA_TYPE}
    return {asset for asset in assets if asset in offered or get_extract_source(asset)}


def _list_outputs_with_opt_out_list(response: StepResponse, name: str) -> set[str]:
    assets: set[str] = set()
    for output in response.outputs:
        for obligation in output.obligations:
            if (obligation.code, obligation.parameters.get("list")) == (WITHOUT_LISTED, name):
                assets.add(output.asset)
    return assets


def _get_authorized_pseudonym_key(
    grant: AccessGrant[Literal["values"]], home: NodeDirectory, intent: VerifiedRecord[Intent], kind: str
) -> bytes:
    """Return a pseudonymization key that the node is about to send to a step.

    The caller must pass an access grant, which proves that the access checks have passed. Sending only the key's ID
    needs no grant.
    """
    return _derive_pseudonym_key(grant.request.core, home, intent, kind)


def _has_pseudonyms_already(values: PermitValues, response: StepResponse, kind: str) -> bool:
    """Check whether a step can run without a pseudonymization key because its inputs are already pseudonymized.

    `kind` selects the key: the organization's own, or one shared with partners. The result is true if both of these
    conditions hold:

    - The only outputs that need the key are query extracts.
    - Each extract's source table already has pseudonyms from that kind of key.
    """
    for output in response.outputs:
        kinds = (
            obligation.parameters.get("key", OWN)
            for obligation in output.obligations
            if obligation.code == PSEUDONYM
        )
        if kind not in kinds:
            continue
        if not get_extract_source(output.asset):
            return False
        if not any(
            replaced.stays and replaced.kind == kind
            for replaced in values.for_output(output.asset).list_replaced_columns()
        ):
            return False
    return True


def _derive_pseudonym_key(
    core: CoalitionCore, home: NodeDirectory, intent: VerifiedRecord[Intent], kind: str
) -> bytes:
    if kind == SHARED:
        key = _resolve_shared_key(core, home, intent)
    else:
        key = data_keys.derive_data_key(home, f"pseudonym {intent.body.purpose}")
    return data_keys.derive_environment_key(key, get_key_environment(core, intent))


def _resolve_shared_key(core: CoalitionCore, home: NodeDirectory, intent: VerifiedRecord[Intent]) -> bytes:
    """Return the pseudonymization key that this node shares with partners for a step's purpose.

    Keys are stored per coalition. If the step has several coalitions, the function consults the first of these groups
    that isn't empty:

    1. Coalitions that have partners and whose rules require a shared key.
    2. Coalitions that have partners.
    3. Single-member coalitions.

    A coalition that was created to replace an older one may use the older coalition's key.

    Raises:
        `RequestRefusedError`: `key_not_shared` unless all coalitions in the consulted group have the same key.
    """
    purpose = intent.body.purpose
    coalitions = [coalition for coalition, _ in list_linked_intents(core, intent.id)]
    partners = [coalition for coalition in coalitions if not coalition.is_sole_member]
    requiring_key = [coalition for coalition in partners if _requires_shared_key(coalition)]
    keys = {
        coalition: data_keys.load_shared_key(home, purpose, _iter_coalition_and_predecessor_ids(coalition))
        for coalition in requiring_key or partners or coalitions
    }
    if not partners:
        keys = {coalition: key or data_keys.load_shared_key(home, purpose) for coalition, key in keys.items()}
    keyless = next((coalition for coalition, key in keys.items() if key is None), None)
    if keyless is not None:
        option = f" --coalition {quote_for_shell(keyless.name)}" if core.coalitions.has_multiple else ""
        hint = (
            f"One owner must run `comity key share {purpose} --out FILE{option}`, and the other owners must"
            f" then run `comity key import FILE{option}`."
        )
        message = f"This node has no shared key for the purpose {purpose} in the coalition {keyless.name}."
        raise RequestRefusedError("key_not_shared", message, 409, hint)
    first, *others = set(filter(None, keys.values()))
    if others:
        names = " and ".join(coalition.name for coalition in keys)
        message = (
            f"This step is governed by the coalitions {names}, which have different shared keys for"
            f" {purpose}."
        )
        raise RequestRefusedError(
            "key_not_shared", message, 409, "Materialize each coalition's tables in a separate step."
        )
    return first


def _requires_shared_key(core: CoalitionCore) -> bool:
    return any(
        _SHARED_KEY_PATTERN.search(bundle.policy.rules) for bundle in require_governance(core).policies
    )


def _iter_coalition_and_predecessor_ids(core: CoalitionCore) -> Iterator[bytes]:
    yield core.coalition
    for coalition in core.coalitions.list_other_cores(core):
        if core.coalitions.find_successor(coalition) is core:
            yield from _iter_coalition_and_predecessor_ids(coalition)


def _get_authorized_list(
    grant: AccessGrant[Literal["values"]],
    loaded: LoadedLists,
    step: InputMaskingAnalyzer,
    intent: bytes,
    name: str,
    *,
    in_any_spelling: bool,
) -> FilterListValues:
    """Return the hashed person IDs in the version of a filter list that a step reads.

    The hashes come from an index file that the node stores for that version (the data subject index).

    Raises:
        `RequestRefusedError`: `list_unusable` if the step reads no version of the list, or if the index is missing or
            unreadable.
    """
    list_version = find_filter_list_version(grant.request.core, intent, name)
    if list_version is None:
        require_governed_list(grant.request.core, resolve_asset_id(grant.request.core, name))
        hint = (
            "A list must be an unpartitioned, governed asset that your organization materializes in a"
            " separate step."
        )
        raise RequestRefusedError(
            "list_unusable",
            f"The step does not read any version of the list {name}, which its permit requires for filtering"
            " rows.",
            409,
            hint,
        )
    hint = (
        'Add metadata={"comity/subject": "COLUMN"} to the asset, or use comity.Asset(NAME, subject="COLUMN"), and'
        f" materialize {name} again. dbt can't write or adopt a list, so in a dbt project, write it with `comity.step`."
    )
    coalition, version = list_version
    if (index := version.body.subjects) is None:
        raise RequestRefusedError(
            "list_unusable",
            f"The list {name} has no data subject index. Comity needs this index of the list's person IDs to"
            " filter rows.",
            409,
            hint,
        )
    listed = loaded.get((index, in_any_spelling))
    if listed is None:
        raise RequestRefusedError(
            "list_unusable",
            f"The step's permit changed while the node was loading the list {name}.",
            409,
            "Run the step again.",
        )
    if isinstance(listed, ConfigError):
        raise RequestRefusedError(
            "list_unusable", f"The list {name} cannot be used and must be materialized again: {listed}", 409
        ) from listed
    return (
        replace(listed, pseudonyms=step.find_filter_list_pseudonyms(coalition, version))
        if listed.has_pseudonyms
        else listed
    )
