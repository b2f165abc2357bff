"""The newest refusals of the bridge itself. No record says them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from comity.node.client.forms import RefusalForm
from comity.node.core.core import Core

if TYPE_CHECKING:
    from comity.node.client.reason_answers import BridgeRefusal
SHOWN_MAX: Final = 3
COPY: Final = "copy_"
"""How the codes begin that say why partners get no copy of a version that was made."""


def refusals_of(core: Core, concerns: Callable[[RefusalForm], bool], since: int = 0) -> list[BridgeRefusal]:
    """The newest refusals that concern a run or an asset, since the asset's newest version was made.

    The refusal of a copy follows the version, mostly within the same second.
    """
    found = [
        (at, form)
        for at, form in reversed(core.refusals)
        if (at > since or (at == since and is_of_copy(form))) and concerns(form)
    ]
    return [
        {"at": at, "run": form.run, "step": form.step, "message": form.message, "codes": form.codes}
        for at, form in found[:SHOWN_MAX]
    ]


def is_of_copy(form: RefusalForm) -> bool:
    return any(code.startswith(COPY) for code in form.codes)
