"""Whether a permit of an agent may serve another query: only while a new request would be decided in the same way.

Functions of the core.
"""

from __future__ import annotations

from dataclasses import replace

from comity.attestation.judgement.case import Fault
from comity.attestation.judgement.judge import judge
from comity.attestation.machines.pursuit import Pursuit, decisive
from comity.node.client.forms import StepAnswer, StepForm
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.core.crossed import together
from comity.node.facts.assets import asset_id
from comity.node.intents.deciding import decisions, filing
from comity.node.intents.drafting.authorities import Defaults
from comity.node.intents.drafting.deciders import newest_version
from comity.node.intents.drafting.drafts import Draft, case_of
from comity.node.intents.drafting.lists import with_lists
from comity.protocol.contradictions import Slot


def is_current(core: Core, step: StepForm, defaults: Defaults, intent: bytes) -> bool:
    """Whether a step would be drafted as an intent was: with the same inputs and lists, way and coalitions."""
    try:
        parts = decisions.drafted(core, with_lists(core, step), defaults)
    except Refused:
        return False
    rows = {each: each.store.intent(own) for each, own in together(core, intent)}
    filed = {each: row.dedup for each, row in rows.items() if row is not None}
    return bool(parts) and filed == {part.core: part.chosen.draft.dedup for part in parts}


def newest_lists(core: Core, step: StepForm, realm: str) -> list[Slot | None]:
    """The newest version of each list that rules can apply to the outputs of a step."""
    names = (asset_id(core, each.asset) for each in with_lists(core, replace(step, inputs=[])).inputs)
    versions = (newest_version(core.coalitions, name, "", realm) for name in names)
    return [each.slot if each is not None else None for each in versions]


def standing(core: Core, intent: bytes) -> StepAnswer:
    """The answer to an intent. If its permit has lapsed, or would not be given now, the members are asked again."""
    said, is_stale = decisions.answer(core, intent), False
    for each, own in together(core, intent) if said.outcome in ("execute", "restrict") else ():
        pursuit = each.requester.pursuit(own)
        if (
            pursuit is None
            or pursuit.permit is None
            or pursuit.permit.body.epoch != each.holdings.epoch.id
            or filing.wants_asking(each, own)
            or _is_judged_otherwise(each, pursuit)
        ):
            each.ask_again(own)
            is_stale = True
    return StepAnswer(said.intent, "defer") if is_stale else said


def _is_judged_otherwise(core: Core, pursuit: Pursuit) -> bool:
    """Whether new records or the time have changed this node's own vote. Approvals end, and rules may read the hour."""
    own = pursuit.votes.get(core.identity.member)
    if own is None:
        return False
    offered = tuple(each.record for each in pursuit.offered)
    judgement = judge(case_of(core, Draft(pursuit.intent.record, offered, b"", b"")))
    return isinstance(judgement, Fault) or decisive(judgement.classes) != decisive(own.body.judgements)
