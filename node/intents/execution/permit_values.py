"""Gives a permitted step its own or shared pseudonym keys and its lists, and names the masked columns of inputs."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Final, Literal

from comity.node.access_checks.authorization import AccessGrant, clear
from comity.node.access_checks.request import AccessRequest, permits_of
from comity.node.client.permit_values import FilterListValues, PermitValues, key_id
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import together
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.step_responses import PERMITTED
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting.filter_lists import list_read, require_periods_known
from comity.node.intents.execution.masked_inputs import InputMaskingAnalyzer, realm_of_keys
from comity.node.messages.escaping import word
from comity.node.node_dir import data_keys, subject_indexes
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.decision_inputs.value_obligations import (
    LISTS,
    OWN,
    PSEUDONYM,
    SHARED,
    WITHOUT_LISTED,
    period_of,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.verified import VerifiedRecord

_SHARES: Final = re.compile(r"key\s*=\s*\W{0,2}shared")


def values_of(core: CoalitionCore, home: NodeDirectory, intent: bytes) -> PermitValues:
    """The pseudonym keys and lists that a step needs to apply its permit, and the replacements in its inputs.

    Keys and lists need permits in force, but open work may outlast its permit until the intent expires. A missing key
    is an error, unless only extracts need it and their tables have such pseudonyms already.

    Raises:
        Refused: as `clear` and `StepValues.earlier`; `not_permitted`, `key_not_shared`, `list_unusable`;
            `crossing_not_possible`: a list has a withdrawal period, which a coalition's edition cannot enforce.
    """
    core = core.coalitions.holder(intent, core)
    answer, intent_record = decisions.answer(core, intent), core.holdings.get(intent, Intent)
    if answer.outcome not in PERMITTED or intent_record is None:
        raise RequestRefusedError("not_permitted", "The intent has no permit.")
    terms = [term for output in answer.outputs for term in output.obligations]
    kinds = {str(term.parameters.get("key", OWN)) for term in terms if term.code == PSEUDONYM}
    lists = {str(term.parameters.get("list")) for term in terms if term.code in LISTS}
    if any(period_of(term.code, term.parameters) is not None for term in terms):
        for coalition, _ in together(core, intent):
            require_periods_known(coalition)
    # An answer without keys and lists only says what was replaced in the inputs.
    cleared = (
        clear(AccessRequest("values", core, permits=permits_of(core, intent))) if kinds or lists else None
    )
    if OWN in kinds:
        data_keys.make_secret(home)

    @cache
    def key_of(kind: str) -> str:
        with contextlib.suppress(RequestRefusedError, ConfigError):
            return key_id(_pseudonym_key(core, home, intent_record, kind)).hex()
        return ""

    step = InputMaskingAnalyzer(core, intent_record, answer, key_of)
    values = PermitValues({}, {}, *step.earlier())
    if cleared is None:
        return values
    for kind in sorted(kinds):
        if key_of(kind) or not _has_pseudonyms_already(values, answer, kind):
            values.keys[kind] = _cleared_key(cleared, home, intent_record, kind)
    for name in sorted(lists):
        leaves_out = any((term.code, term.parameters.get("list")) == (WITHOUT_LISTED, name) for term in terms)
        values.lists[name] = _listed_values(cleared, home, step, intent, name, in_any_spelling=leaves_out)
    return values


def _cleared_key(
    cleared: AccessGrant[Literal["values"]], home: NodeDirectory, intent: VerifiedRecord[Intent], kind: str
) -> bytes:
    """A key that leaves the node, which needs clearance. The id of a key does not."""
    return _pseudonym_key(cleared.request.core, home, intent, kind)


def _has_pseudonyms_already(values: PermitValues, answer: StepResponse, kind: str) -> bool:
    """Whether only extracts ask for a kind of key, and their tables have such pseudonyms already."""
    for output in answer.outputs:
        kinds = (term.parameters.get("key", OWN) for term in output.obligations if term.code == PSEUDONYM)
        if kind not in kinds:
            continue
        if not source_of(output.asset):
            return False
        if not any(
            replaced.stays and replaced.kind == kind for replaced in values.of(output.asset).replaced()
        ):
            return False
    return True


def _pseudonym_key(
    core: CoalitionCore, home: NodeDirectory, intent: VerifiedRecord[Intent], kind: str
) -> bytes:
    if kind == SHARED:
        key = _shared_key(core, home, intent)
    else:
        key = data_keys.derived_key(home, f"pseudonym {intent.body.purpose}")
    return data_keys.in_realm(key, realm_of_keys(core, intent))


def _shared_key(core: CoalitionCore, home: NodeDirectory, intent: VerifiedRecord[Intent]) -> bytes:
    """The shared key for a step's purpose. Refuses with `key_not_shared` unless all its sources have the same key.

    The key comes from the step's coalitions with partners whose rules ask for a shared key. If there are none, it comes
    from all those with partners, or else from the own ones.
    A coalition may use the key of a coalition that it has succeeded.
    """
    purpose = intent.body.purpose
    deciding = [coalition for coalition, _ in together(core, intent.id)]
    partners = [coalition for coalition in deciding if not coalition.is_alone]
    asking = [coalition for coalition in partners if _asks_for_shared_key(coalition)]
    keys = {
        coalition: data_keys.shared_key(home, purpose, _with_predecessors(coalition))
        for coalition in asking or partners or deciding
    }
    if not partners:
        keys = {coalition: key or data_keys.shared_key(home, purpose) for coalition, key in keys.items()}
    keyless = next((coalition for coalition, key in keys.items() if key is None), None)
    if keyless is not None:
        option = f" --coalition {word(keyless.name)}" if core.coalitions.are_several else ""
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


def _asks_for_shared_key(core: CoalitionCore) -> bool:
    return any(_SHARES.search(bundle.policy.rules) for bundle in governance_in(core).bundles)


def _with_predecessors(core: CoalitionCore) -> Iterator[bytes]:
    yield core.coalition
    for coalition in core.coalitions.beside(core):
        if core.coalitions.successor_of(coalition) is core:
            yield from _with_predecessors(coalition)


def _listed_values(
    cleared: AccessGrant[Literal["values"]],
    home: NodeDirectory,
    step: InputMaskingAnalyzer,
    intent: bytes,
    name: str,
    *,
    in_any_spelling: bool,
) -> FilterListValues:
    """The hashed people in a list. Refuses (`list_unusable`) unless the step reads a version with a readable index."""
    list_version = list_read(cleared.request.core, intent, name)
    if list_version is None:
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
        'Add metadata={"comity/subject": "COLUMN"} or subject=... to the asset, and materialize'
        f" {name} again."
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
    try:
        listed = subject_indexes.listed(home, index, in_any_spelling=in_any_spelling)
    except ConfigError as exc:
        raise RequestRefusedError(
            "list_unusable", f"The list {name} cannot be used and must be materialized again: {exc}", 409
        ) from exc
    return replace(listed, pseudonyms=step.of_list(coalition, version)) if listed.has_pseudonyms else listed
