"""The lists by which rules leave out rows. The node makes each an input of the steps that it may apply to."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache

from comity.attestation.judgement.case import CompiledPolicy
from comity.attestation.policy.obligations import obligations_of
from comity.attestation.policy.vocabulary import PolicyNames
from comity.node.client.forms import InputForm, StepForm
from comity.node.core.core import Core
from comity.node.core.crossed import together
from comity.node.facts.assets import asset_id
from comity.protocol.encoding import decode, encode
from comity.protocol.execution import Actuation, Intent
from comity.protocol.governance import Policy
from comity.protocol.limits import BODY_BYTES_MAX
from comity.protocol.values import LISTS
from comity.protocol.verified import VerifiedRecord


def with_lists(core: Core, form: StepForm) -> StepForm:
    """A step that also reads the lists of its outputs. So it waits for a list, and its record names the version."""
    cores = [core if each.coalition == core.coalition else each for each in core.coalitions]
    governing = (governance for each in cores if (governance := each.holdings.governance()) is not None)
    bundles = [
        each for governance in governing for each in governance.bundles if "_listed" in each.policy.rules
    ]
    if not bundles:
        return form
    made = {asset_id(core, output.asset) for output in form.outputs}
    names = {asset: sorted({name for each in bundles for name in _lists_of(each, asset)}) for asset in made}
    known = made | {asset_id(core, entry.asset) for entry in form.inputs}
    new = sorted({name for some in names.values() for name in some if asset_id(core, name) not in known})
    outputs = [
        each
        if each.reads is None
        else replace(each, reads=list(dict.fromkeys([*each.reads, *names[asset_id(core, each.asset)]])))
        for each in form.outputs
    ]
    return replace(form, inputs=[*form.inputs, *map(InputForm, new)], outputs=outputs)


def _lists_of(bundle: CompiledPolicy, asset: str) -> frozenset[str]:
    rule = bundle.rule_for(asset)
    return (
        _by_pattern(encode(bundle.policy)).get(rule.pattern, frozenset()) if rule is not None else frozenset()
    )


@lru_cache(maxsize=16)
def _by_pattern(encoded: bytes) -> dict[str, frozenset[str]]:
    """The lists that the rules of a policy can ask for, by the pattern of each entry."""
    policy, found = decode(encoded, Policy, BODY_BYTES_MAX), dict[str, frozenset[str]]()
    for each in obligations_of(policy.rules, PolicyNames.of(policy, None)):
        name = each.obligation.parameters.get("list")
        if each.obligation.code in LISTS and each.entry is not None and isinstance(name, str):
            pattern = each.entry[1].pattern
            found[pattern] = found.get(pattern, frozenset()) | {name}
    return found


def list_read(core: Core, intent: bytes, name: str) -> tuple[Core, VerifiedRecord[Actuation]] | None:
    """The version of a list that a step reads, in any of its coalitions; None if there is not exactly one."""
    asset, found = asset_id(core, name), dict[str, tuple[Core, VerifiedRecord[Actuation]]]()
    for holder, each in together(core, intent):
        asked = holder.holdings.get(each, Intent)
        for made in holder.holdings.get_all(asked.body.inputs() if asked is not None else (), Actuation):
            if made.body.asset == asset:
                found[made.body.partition] = holder, made
    return found.get("") if len(found) == 1 else None
