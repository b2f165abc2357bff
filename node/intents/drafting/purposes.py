"""Chooses a step's default purpose, and refuses purposes that are missing, malformed, or not defined by a policy."""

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
    """Return the requested purpose or, if there is none, the only purpose that the policies define.

    Return an empty string if no purpose was requested and the policies don't define exactly one.
    """
    known = _list_policy_purposes(core)
    return requested or (next(iter(known)) if len(known) == 1 else "")


def resolve_common_purpose(cores: Sequence[CoalitionCore], requested: str, default: str) -> tuple[str, bool]:
    """Return the one purpose that a step uses in all of its coalitions, and whether any policy defines it.

    A step that requests no purpose normally gets the node's default. However, the default is meant for the
    organization's own work, so the first of the step's coalitions may not define it. The step then uses the purpose of
    a coalition that defines exactly one, if there is such a coalition.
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
    """Check that a step's purpose is defined by a policy or listed in the step's credential.

    A misspelled purpose would otherwise bypass the restrictions on the intended purpose. Coalitions that still use
    protocol version 1 also accept undefined purposes.

    Args:
        is_known: Whether another of the step's coalitions defines the purpose. If so, a single-member coalition accepts
            the purpose too.

    Raises:
        `RequestRefusedError`: `purpose_missing`, `form_invalid`, or `purpose_unknown`.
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
