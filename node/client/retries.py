"""Says whether a retry can help against a cause. Each cause declares that in `node/messages/causes.json`."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path


@cache
def _load_retry_flags() -> dict[tuple[str, str], bool | None]:
    """By family and code. The file is read only when an error is asked about."""
    causes = json.loads((Path(__file__).parent.parent / "messages" / "causes.json").read_bytes())
    # Among the causes of a refusal, one that only defers says nothing about a retry.
    return {
        (cause["family"], cause["code"]): None if cause.get("effect") == "defers" else cause.get("retryable")
        for cause in causes
    }


def get_retry_flag(code: str, *families: str) -> bool | None:
    """The declaration of the first of these families that has the code; None if it neither refuses nor stops."""
    return next(
        (_load_retry_flags()[family, code] for family in families if (family, code) in _load_retry_flags()),
        None,
    )
