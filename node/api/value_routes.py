"""The route on which work gets the keys and lists of its permit."""

from __future__ import annotations

from functools import partial

from starlette.responses import Response

from comity.node.api.context import At, routes_for
from comity.node.api.openapi import answer_named
from comity.node.client.problems import Refused, id_in_form
from comity.node.client.value_forms import ListedValues, PermitValues, ValuesForm
from comity.node.core.core import Core
from comity.node.home import data_keys, subject_indexes
from comity.node.home.home import Home
from comity.node.intents import joint_decisions
from comity.node.intents.lists import list_read
from comity.protocol.errors import ConfigError
from comity.protocol.values import LISTS, OWN, PSEUDONYM

routes = routes_for("bridge")


@routes.post(
    "/values",
    responses=answer_named("PermitValues"),
    summary="The keys and lists that the obligations of a permit name",
)
async def values(at: At, form: ValuesForm) -> Response:
    intent = id_in_form(form.intent, "intent")
    await at.admit(intent)
    return await at.answer(partial(_values, at.core, at.surroundings.home, intent))


def _values(core: Core, home: Home, intent: bytes) -> PermitValues:
    """Raises: Refused: `not_permitted`, `key_not_shared`, `list_unusable`."""
    answer = joint_decisions.answer(core, intent)
    asked = core.coalitions.holder(intent, core).holdings.get(intent)
    if answer.outcome != "restrict" or asked is None:
        raise Refused("not_permitted", "the intent has no permit with obligations")
    terms = [term for output in answer.outputs for term in output.obligations]
    keys = {str(term.parameters.get("key", OWN)) for term in terms if term.code == PSEUDONYM}
    lists = {str(term.parameters.get("list")) for term in terms if term.code in LISTS}
    return PermitValues(
        {name: _key(home, asked.body.purpose, is_own=name == OWN) for name in keys},
        {name: _list(core, home, intent, name) for name in lists},
    )


def _key(home: Home, purpose: str, *, is_own: bool) -> bytes:
    if is_own:
        data_keys.make_secret(home)
        return data_keys.derived_key(home, f"pseudonym {purpose}")
    if (key := data_keys.shared_key(home, purpose)) is None:
        hint = (
            f"one owner runs `comity key share {purpose} --out FILE`, and the others `comity key take FILE`"
        )
        raise Refused("key_not_shared", f"this node has no shared key for the purpose {purpose}", 409, hint)
    return key


def _list(core: Core, home: Home, intent: bytes, name: str) -> ListedValues:
    made = list_read(core, intent, name)
    if made is None:
        hint = "a list is a governed asset of this organization without partitions, which another step makes"
        raise Refused("list_unusable", f"the step reads no version of the list {name}", 409, hint)
    hint = f'give the asset metadata={{"comity/subject": "COLUMN"}}, and make {name} again'
    if made.subjects is None:
        raise Refused("list_unusable", f"the list {name} has no index of subjects", 409, hint)
    try:
        return subject_indexes.listed(home, made.subjects)
    except ConfigError as exc:
        raise Refused("list_unusable", f"the list {name}: {exc}", 409, f"make {name} again") from exc
