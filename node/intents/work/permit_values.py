"""Gives work the keys and lists of its permit, and says what was replaced in its inputs."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Final, Literal

from comity.node.clearance.clearing import Cleared, clear
from comity.node.clearance.request import Request, permits_of
from comity.node.client.forms import StepAnswer
from comity.node.client.problems import Refused
from comity.node.client.value_forms import ListedValues, PermitValues, key_id
from comity.node.core.core import Core
from comity.node.core.crossed import together
from comity.node.facts.answers import PERMITTED
from comity.node.facts.assets import governance_in
from comity.node.home import data_keys, subject_indexes
from comity.node.home.home import Home
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting.lists import list_read, require_periods_known
from comity.node.intents.work.earlier import StepValues, realm_of_keys
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError
from comity.protocol.execution import Intent
from comity.protocol.extracts import source_of
from comity.protocol.value_obligations import LISTS, OWN, PSEUDONYM, SHARED, WITHOUT_LISTED, period_of
from comity.protocol.verified import VerifiedRecord

_SHARES: Final = re.compile(r"key\s*=\s*\W{0,2}shared")


def values_of(core: Core, home: Home, intent: bytes) -> PermitValues:
    """Raises: Refused: as `clear` and `StepValues`; `not_permitted`, `key_not_shared`, `list_unusable`."""
    core = core.coalitions.holder(intent, core)
    answer, asked = decisions.answer(core, intent), core.holdings.get(intent, Intent)
    if answer.outcome not in PERMITTED or asked is None:
        raise Refused("not_permitted", "the intent has no permit")
    terms = [term for output in answer.outputs for term in output.obligations]
    kinds = {str(term.parameters.get("key", OWN)) for term in terms if term.code == PSEUDONYM}
    lists = {str(term.parameters.get("list")) for term in terms if term.code in LISTS}
    if any(period_of(term.code, term.parameters) is not None for term in terms):
        for each, _ in together(core, intent):
            require_periods_known(each)
    # An answer without keys and lists only says what was replaced in the inputs.
    cleared = clear(Request("values", core, permits=permits_of(core, intent))) if kinds or lists else None
    if OWN in kinds:
        data_keys.make_secret(home)

    @cache
    def key_of(kind: str) -> str:
        with contextlib.suppress(Refused, ConfigError):
            return key_id(_key(core, home, asked, kind)).hex()
        return ""

    step = StepValues(core, asked, answer, key_of)
    values = PermitValues({}, {}, *step.earlier())
    if cleared is None:
        return values
    for kind in sorted(kinds):
        if key_of(kind) or not _is_met(values, answer, kind):
            values.keys[kind] = _given_key(cleared, home, asked, kind)
    for name in sorted(lists):
        leaves_out = any((term.code, term.parameters.get("list")) == (WITHOUT_LISTED, name) for term in terms)
        values.lists[name] = _list(cleared, home, step, intent, name, in_any_spelling=leaves_out)
    return values


def _given_key(
    cleared: Cleared[Literal["values"]], home: Home, asked: VerifiedRecord[Intent], kind: str
) -> bytes:
    return _key(cleared.request.core, home, asked, kind)


def _is_met(found: PermitValues, answer: StepAnswer, kind: str) -> bool:
    """Whether only extracts ask for a kind of key, and their tables have such pseudonyms already."""
    asking = {
        output.asset
        for output in answer.outputs
        if any(
            (term.code, term.parameters.get("key", OWN)) == (PSEUDONYM, kind) for term in output.obligations
        )
    }
    return all(
        source_of(asset) and any(each.stays and each.kind == kind for each in found.of(asset).replaced())
        for asset in asking
    )


def _key(core: Core, home: Home, asked: VerifiedRecord[Intent], kind: str) -> bytes:
    purpose = asked.body.purpose
    key = (
        _shared(core, home, asked) if kind == SHARED else data_keys.derived_key(home, f"pseudonym {purpose}")
    )
    return data_keys.in_realm(key, realm_of_keys(core, asked))


def _shared(core: Core, home: Home, asked: VerifiedRecord[Intent]) -> bytes:
    """The key that is shared in the coalitions of a step. Those with partners count, if their rules ask for one."""
    purpose = asked.body.purpose
    deciding = [each for each, _ in together(core, asked.id)]
    partners = [each for each in deciding if not each.is_alone]
    asking = [c for c in partners if any(_SHARES.search(b.policy.rules) for b in governance_in(c).bundles)]
    keys = {c: data_keys.shared_key(home, purpose, _with_earlier(c)) for c in asking or partners or deciding}
    if not partners:
        keys = {each: key or data_keys.shared_key(home, purpose) for each, key in keys.items()}
    for each in (each for each, key in keys.items() if key is None):
        named = f" --coalition {word(each.name)}" * core.coalitions.are_several
        hint = (
            f"one owner runs `comity key share {purpose} --out FILE{named}`, and the others"
            f" `comity key take FILE{named}`"
        )
        said = f"this node has no shared key for the purpose {purpose} in the coalition {each.name}"
        raise Refused("key_not_shared", said, 409, hint)
    first, *others = set(filter(None, keys.values()))
    if others:
        names = " and ".join(each.name for each in keys)
        said = f"the coalitions {names} decide on the step, and each has its own shared key for {purpose}"
        raise Refused(
            "key_not_shared", said, 409, "materialize the tables of each coalition in a step of their own"
        )
    return first


def _with_earlier(core: Core) -> Iterator[bytes]:
    """The id of a coalition, and of those whose place it has taken."""
    yield core.coalition
    for each in core.coalitions.beside(core):
        if core.coalitions.successor_of(each) is core:
            yield from _with_earlier(each)


def _list(
    cleared: Cleared[Literal["values"]],
    home: Home,
    step: StepValues,
    intent: bytes,
    name: str,
    *,
    in_any_spelling: bool,
) -> ListedValues:
    held = list_read(cleared.request.core, intent, name)
    if held is None:
        hint = "a list is a governed asset of this organization without partitions, which another step materializes"
        raise Refused("list_unusable", f"the step reads no version of the list {name}", 409, hint)
    hint = f'give the asset metadata={{"comity/subject": "COLUMN"}}, or subject=..., and make {name} again'
    if (index := held[1].body.subjects) is None:
        raise Refused("list_unusable", f"the list {name} has no index of subjects", 409, hint)
    try:
        listed = subject_indexes.listed(home, index, in_any_spelling=in_any_spelling)
    except ConfigError as exc:
        raise Refused("list_unusable", f"the list {name}: {exc}: materialize {name} again", 409) from exc
    return replace(listed, pseudonyms=step.of_list(*held)) if listed.has_pseudonyms else listed
