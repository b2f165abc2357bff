"""Looks up whether a retry can resolve a cause, as declared in `node/messages/causes.json`."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path


@cache
def _load_retry_flags() -> dict[tuple[str, str], bool | None]:
    """Load the `retryable` flag of every reason code from `causes.json`, keyed by `(family, code)`.

    A family is a category of codes, such as `cause` or `obligation`. The file is read once, on first use.
    """
    causes = json.loads((Path(__file__).parent.parent / "messages" / "causes.json").read_bytes())
    # A refusal can include a cause that merely defers. Such a cause has no bearing on whether to retry.
    return {
        (cause["family"], cause["code"]): None if cause.get("effect") == "defers" else cause.get("retryable")
        for cause in causes
    }


def get_retry_flag(code: str, *families: str) -> bool | None:
    """Return whether a retry can resolve the problem that a reason code describes.

    Reason codes are grouped into categories, such as `cause` or `node`. `families` lists the categories to search, and
    the first category that defines the code is used.

    Return `None` if the code is unknown, or if the code doesn't describe something that refuses or stops a step.
    """
    return next(
        (_load_retry_flags()[family, code] for family in families if (family, code) in _load_retry_flags()),
        None,
    )
