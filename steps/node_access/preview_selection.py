"""Determines which preview a run uses, from `COMITY_PREVIEW` or a Dagster+ branch deployment.

Whoever starts a run can set its environment variables, so selecting a preview can only reduce the run's rights. A run
in a preview always uses that preview's credential, even if the Dagster definitions, a launch ticket, or the node would
grant more.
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

    The name comes from `COMITY_PREVIEW`. A Dagster+ branch deployment is always a preview, and by default is named
    after its pull request or else its branch.

    Raises:
        `ConfigError`: if the process's environment variables select a preview but give no valid name for it. The
            process must not fall back to production in that case. This includes an empty `COMITY_PREVIEW`, which
            usually means that the job failed to fill it in.
    """
    name = environment.get(PREVIEW_VARIABLE, "")
    if not name and not is_branch_deployment(environment):
        require_nonempty_if_set(environment, PREVIEW_VARIABLE, "to run in production")
        return ""
    if not name:
        number = environment.get(PULL_REQUEST_VARIABLE, "")
        branch = environment.get(BRANCH_VARIABLE, "")
        raw_name = f"pr-{number}" if number else branch
        name = re.sub(r"[^a-z0-9]+", "-", raw_name.lower())[:NAME_CHARS_MAX].strip("-")
    return parse_preview(name, PREVIEW_VARIABLE)


def parse_preview(name: str, source: str) -> str:
    """Convert a preview name such as `pr-12` to the environment name `preview/pr-12`.

    Raises:
        `ConfigError`: if the name is invalid. The message tells the user to correct `source`, the setting that the name
            came from.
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
