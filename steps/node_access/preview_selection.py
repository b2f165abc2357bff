"""Names the preview that a run works in, from `COMITY_PREVIEW` or a branch deployment of Dagster+.

The caller controls the environment, so a variable can only take rights away: a run in a preview has the credential of
that preview, whatever else the definitions, a ticket or the node would give it.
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
"""Dagster+ sets these variables in each branch deployment. This one is then 1."""
PULL_REQUEST_VARIABLE: Final = "DAGSTER_CLOUD_PULL_REQUEST_ID"
BRANCH_VARIABLE: Final = "DAGSTER_CLOUD_GIT_BRANCH"
NAME_CHARS_MAX: Final = 100
"""Characters of a preview's name that are taken from a branch."""


def detect_preview(environment: Mapping[str, str]) -> str:
    """The realm of the preview that a process works in, such as `preview/pr-12`; empty for production.

    A branch deployment of Dagster+ is always a preview: of its pull request, or else of its branch.

    Raises:
        ConfigError: the variables name no preview. The process must not work in production then. An empty variable is
            usually one that its job could not fill.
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
    """Convert a name such as `pr-12` to `preview/pr-12`. Raise `ConfigError`, mentioning `source`, if it is invalid."""
    realm = f"{PREVIEW_PREFIX}{name}"
    try:
        return msgspec.convert(realm, Realm)
    except msgspec.ValidationError as exc:
        raise ConfigError(
            f"Invalid preview name {name!r:.80}. Set {source} to a name that contains only lowercase"
            " letters, digits, and hyphens, such as pr-12."
        ) from exc


def require_nonempty_if_set(environment: Mapping[str, str], variable: str, reason_to_unset: str) -> None:
    """Raise `ConfigError` if a variable is set and empty. `unset` says why somebody would remove the variable."""
    if environment.get(variable) == "":
        raise ConfigError(f"{variable} is set but empty. Give it a value, or unset it {reason_to_unset}.")


def is_branch_deployment(environment: Mapping[str, str]) -> bool:
    """Whether Dagster+ runs a process for a branch."""
    return environment.get(IS_BRANCH_VARIABLE, "") not in ("", "0")
