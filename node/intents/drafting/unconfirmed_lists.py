"""Refuses the steps and copies that rest on a list from before a restore, until it is made again or confirmed.

Somebody may have withdrawn after the backup. Functions of the core.

Spec: docs/spec/crossing.md section 6.
"""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.client.forms import StepForm, TermForm
from comity.node.client.problems import first_of
from comity.node.core.core import Core
from comity.node.facts.assets import asset_id, named_here
from comity.node.facts.unconfirmed import waiting
from comity.node.intents.drafting.authorities import realm_foreseen
from comity.node.intents.drafting.deciders import newest_version
from comity.protocol.outcome import Obligation
from comity.protocol.values import LISTS
from comity.protocol.verified import AnyRecord


def require_lists_of_step(core: Core, form: StepForm, obligations: Iterable[Obligation | TermForm]) -> None:
    """Refuse a step if a list waits that its obligations name, or that was applied to its inputs.

    Args:
        obligations: those that its permit would have. They are only read if a restore is not confirmed.

    Raises:
        Refused: `restore_unconfirmed`.
    """
    if not form.outputs or core.restored.unconfirmed() is None:
        return
    realm = realm_foreseen(core, form.credential, form.ticket)
    slots = ((asset_id(core, each.asset), each.partition) for each in form.inputs)
    versions = (newest_version(core.coalitions, *slot, realm) for slot in slots)
    applied = _applied_to(core, (made for each in versions if each for made in each.records.values()))
    lists, made = _named_by(core, (*applied, *obligations)), {asset_id(core, o.asset) for o in form.outputs}
    # The step that makes a list again may read a table to which the list was applied.
    require_lists(core, lists - made if len(made) == 1 else lists, realm)


def require_lists_of_version(core: Core, records: Iterable[AnyRecord], realm: str) -> None:
    """Refuse the copy of a version if a list waits that was applied to it.

    Raises:
        Refused: `restore_unconfirmed`.
    """
    require_lists(core, _named_by(core, _applied_to(core, records)), realm)


def _applied_to(core: Core, versions: Iterable[AnyRecord]) -> list[Obligation]:
    """The restrictions of versions, if this organization owns some of their data."""
    states = (state for made in versions if (state := made.header.governance) is not None)
    return [each for state in states if core.identity.member in state.owners for each in state.restrictions]


def _named_by(core: Core, obligations: Iterable[Obligation | TermForm]) -> set[str]:
    return {asset_id(core, str(each.parameters.get("list"))) for each in obligations if each.code in LISTS}


def require_lists(core: Core, lists: Iterable[str], realm: str) -> None:
    """Refuse if the newest version of one of some lists is from before a restore that is not confirmed.

    Raises:
        Refused: `restore_unconfirmed`.
    """
    restore = core.restored.unconfirmed()
    if restore is None:
        return
    newest = {
        name: newest_version(core.coalitions, asset_id(core, name), "", realm) for name in sorted(lists)
    }
    old = [
        named_here(core, name)
        for name, version in newest.items()
        if version is not None and not any(restore.predates(made.record) for made in version.records.values())
    ]
    if old:
        names = first_of(old)
        doubt = f"the list{'s' if len(old) > 1 else ''} {names} may have changed since"
        raise waiting(core, doubt, f"make {names} again")
