"""Determines which preview a run uses, from `COMITY_PREVIEW` or a Dagster+ branch deployment.

The caller controls the environment variables, so they can only reduce rights. A run in a preview uses that preview's
credential, regardless of what the definitions, a ticket, or the node would otherwise grant.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import Realm

PREVIEW_VARIABLE: Final = "COMITY_PREVIEW"
"""Environment variable: the name of a preview environment, such as `pr-12`, to run steps in instead of production."""
PREVIEW_PREFIX: Final = "preview/"
IS_BRANCH_VARIABLE: Final = "DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT"
"""Dagster+ sets this variable to 1 in every branch deployment, and also sets the two variables below."""
PULL_REQUEST_VARIABLE: Final = "DAGSTER_CLOUD_PULL_REQUEST_ID"
BRANCH_VARIABLE: Final = "DAGSTER_CLOUD_GIT_BRANCH"
NAME_CHARS_MAX: Final = 100
"""The maximum length of a preview name that is derived from a branch name."""


def detect_preview(environment: Mapping[str, str]) -> str:
    """Return the preview environment for a process, such as `preview/pr-12`, or an empty string for production.

    A Dagster+ branch deployment is always a preview, named after its pull request or else its branch.

    Raises:
        `ConfigError`: if the variables are set but don't give a valid preview name, in which case the process must not
            fall back to production. An empty variable usually means that its job couldn't fill it in.
    """
    name = environment.get(PREVIEW_VARIABLE, "")
    if not name and not is_branch_deployment(environment):
        require_nonempty_if_set(environment, PREVIEW_VARIABLE, "to run in production")
        return ""
    if not name:
        number, branch = environment.get(PULL_REQUEST_VARIABLE, ""), environment.get(BRANCH_VARIABLE, "")
        raw_name = f"pr-{number}" if number else branch
        name = re.sub(r"[^a-z0-9]+", "-", raw_name.lower())[:NAME_CHARS_MAX].strip("-")
    return parse_preview(name, PREVIEW_VARIABLE)


def parse_preview(name: str, source: str) -> str:
    """Convert a name such as `pr-12` to `preview/pr-12`.

    Raises:
        `ConfigError`: if the name is invalid. The message mentions `source`.
    """
    realm = f"{PREVIEW_PREFIX}{name}"
    try:
        return msgspec.convert(realm, Realm)
    except msgspec.ValidationError as exc:
        raise ConfigError(
            f"Invalid preview name {name!r:.80}. Set {source} to a name that contains only lowercase"
            " letters, digits, and hyphens, such as pr-12."
        ) from exc


def require_nonempty_if_set(environment: Mapping[str, str], variable: str, reason_to_unset: str) -> None:
    """Raise `ConfigError` if an environment variable is set but empty.

    `reason_to_unset` completes the error message, for example "to run in production".
    """
    if environment.get(variable) == "":
        raise ConfigError(f"{variable} is set but empty. Give it a value, or unset it {reason_to_unset}.")


def is_branch_deployment(environment: Mapping[str, str]) -> bool:
    """Check whether the process is running in a Dagster+ branch deployment."""
    return environment.get(IS_BRANCH_VARIABLE, "") not in ("", "0")
