"""Chooses a step's default purpose, and refuses a purpose that is missing, malformed or unknown to the policies."""

from __future__ import annotations

import difflib
from collections.abc import Sequence

import msgspec

from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.identifiers import Code


def resolve_purpose(core: CoalitionCore, requested: str) -> str:
    """The purpose that a step or its node names, or else the only one that policies name; empty if there is none."""
    known = _list_policy_purposes(core)
    return requested or (next(iter(known)) if len(known) == 1 else "")


def resolve_common_purpose(cores: Sequence[CoalitionCore], requested: str, default: str) -> tuple[str, bool]:
    """The one purpose of a step in all coalitions that decide on it, and whether a policy of one of them names it.

    The node's default is for its own work. It gives way to the only purpose of a coalition that does not know it.
    """
    known = [_list_policy_purposes(core) for core in cores]
    sole_purposes = (next(iter(names)) for names in known if len(names) == 1)
    is_default_usable = default and all(default in names for names in known[:1] if names)
    purpose = requested or (default if is_default_usable else next(sole_purposes, default))
    return purpose, any(purpose in names for names in known)


def _list_policy_purposes(core: CoalitionCore) -> set[str]:
    return {purpose.name for bundle in core.policies for purpose in bundle.policy.purposes}


def validate_purpose(
    core: CoalitionCore, purpose: str, credential: Credential, *, is_known: bool = False
) -> None:
    """Check that a purpose is one that policies know, or the credential. A misspelt one would lift their restrictions.

    Coalitions that judge by the first edition keep the purposes that they have used without listing them.

    Args:
        is_known: whether another coalition of the step names it. That is enough for a coalition of one.

    Raises:
        Refused: `purpose_missing`, `form_invalid`, `purpose_unknown`.
    """
    if not purpose:
        raise RequestRefusedError(
            "purpose_missing",
            "The step does not specify a purpose, and the node has no default purpose.",
            422,
            "In Dagster, set `comity/purpose` on the asset or job, or use govern(defs, purpose=...)."
            " Elsewhere, pass purpose=... to comity.step or --purpose NAME to the command. To set a"
            " default, add `purpose` to node.toml.",
        )
    try:
        msgspec.convert(purpose, Code, strict=True)
    except msgspec.ValidationError as exc:
        message = (
            f"Invalid purpose {purpose!r:.80}. Use the name from the policy, which contains only lowercase"
            " letters, digits, and underscores."
        )
        raise RequestRefusedError("form_invalid", message, 422) from exc
    known = sorted(_list_policy_purposes(core))
    if core.record_set.edition is Edition.FIRST or not known or purpose in {*known, *credential.purposes}:
        return
    if is_known and core.is_sole_member:
        return
    coalition_suffix = f" of {core.name}" if core.coalitions.has_multiple else ""
    close_matches = difflib.get_close_matches(purpose, known, n=1)
    raise RequestRefusedError(
        "purpose_unknown",
        f"The purpose {purpose} is not defined in any policy{coalition_suffix}."
        + (
            f" Did you mean {close_matches[0]}?"
            if close_matches
            else f" Available purposes: {format_truncated_list(known)}."
        ),
        422,
        "Fix the purpose where it is set: `comity/purpose` on the asset, job, or run; purpose=... in govern"
        " or comity.step; --purpose; or `purpose` in node.toml. To define a new purpose, add a [[purposes]]"
        " entry to the policy.",
    )
