"""Defines the command list shown by `comity --help`, and suggests alternatives for unknown commands."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

GROUPS: Final = {
    "Set up": {
        "init": "Set up your organization's node and initial policy.",
        "node": "Start, stop, check, back up, and restore a node.",
        "policy": "Write, test, and publish policies.",
    },
    "Export data": {
        "export": "Send a table to a recipient as a file, with policy applied.",
        "verify": "Verify a received file, a bundle, or a report offline.",
    },
    "Run pipelines": {
        "dbt": "Run dbt with your policy enforced.",
        "audit-mode": "See what a policy would change without enforcing it.",
        "why": "Explain what happened to a run, asset, or column.",
        "waiting": "List waiting steps and what they are waiting for.",
        "approve": "Approve or decline a waiting step.",
        "exec": "Run any command as a governed step.",
        "adopt": "Add existing data to the lineage.",
        "inspect": "Check stored data against its records.",
        "code": "Sign code as its author or reviewer.",
        "launch": "Launch a Dagster run using your own key.",
        "preview": "Test a pull request in a preview environment.",
        "intent": "List or withdraw step requests, or predict a decision.",
        "dev": "Try Comity with a temporary three-member coalition.",
        "cause": "Explain a cause code and how to resolve it.",
    },
    "Write rules": {
        "taxonomy": "Validate the file that defines authority classes.",
        "reference": "Publish reference values for trusted code and machines.",
        "evidence": "Verify attestation from a TPM or confidential machine.",
    },
    "Work with partners": {
        "coalition": "Invite or join partners, and manage your shared setup.",
        "share": "Share a table with partners through your node.",
        "pool": "Run a query at all sites and pool the results.",
        "offer": "Make a table available for partners' pooled queries.",
        "release": "Allow a partner to receive a copy of an asset.",
        "owner-policy": "Configure how you consent to the use of your data.",
        "waive": "Waive your consent right over derived outputs.",
        "transition": "Manage waivers, trust downgrades, and transfers.",
    },
    "Manage access": {
        "key": "Create keys, or replace lost or stolen keys.",
        "credential": "Issue, list, and revoke credentials.",
        "renew": "Renew expiring certificates, credentials, and consents.",
        "ticket": "Sign a launch ticket that authorizes one run.",
        "agent": "Monitor, suspend, resume, and restrict agents.",
        "mcp": "Run an MCP server that lets an agent query governed data.",
    },
    "Audit": {
        "lineage": "Show an asset's lineage, or export it for verification.",
        "audit": "Generate a verifiable report from the audit log.",
        "uses": "Show who used a table and for what purpose.",
        "withheld": "Show the rows that policies filtered out of your tables.",
        "decision": "List past decisions and show their votes.",
        "usage": "Count governed materializations, or check a partner's count.",
        "invalidate": "Mark an asset version as invalid to block its use.",
        "verification": "Publish, list, and withdraw verification reports.",
        "record": "Show and submit signed records.",
    },
    "Operate": {
        "page": "Print a login link for the node's web UI.",
        "config": "Validate a node's configuration.",
        "worker": "Manage node access tokens for other hosts and users.",
    },
}
"""The one-line summary of each command, by group. Each summary must fit an 80-column terminal. The help output and the
manual list commands in this order.
"""

COMMON_COMMANDS: Final = frozenset(
    {"init", "node", "policy", "export", "verify", "dbt", "audit-mode", "why"}
    | {"waiting", "approve", "coalition", "share", "lineage", "audit"}
)
"""The commands that `comity --help` shows."""

_SYNONYMS: Final = {
    "anonymize filter generalize mask masking pseudonymize redact rule rules": (
        "policy template",
        "policy publish",
    ),
    "health": ("node status", "node doctor"),
    "help": ("--help",),
    "history log logs": ("decision list", "audit"),
    "grant permission role user": ("credential issue",),
    "rollback": ("invalidate",),
    "materialize run": ("exec", "launch"),
    "member partner": ("coalition",),
    "pending queue": ("waiting",),
    "serve server up": ("node start",),
    "setup": ("init",),
    "share": ("release approve",),
    "ui web": ("page",),
    "version": ("--version",),
    "explain": ("why",),
}
"""Maps space-separated terms that users know from other tools to the equivalent Comity commands."""


def suggest_commands(word: str, commands: Collection[str]) -> list[str]:
    """Return the commands that the user may have meant by the unknown command `word`.

    Args:
        commands: all command and group names without the `comity` prefix, such as `node` and `node status`.
    """
    from difflib import get_close_matches

    commands_by_word: dict[str, list[str]] = {}
    for synonyms, targets in _SYNONYMS.items():
        commands_by_word |= {synonym: list(targets) for synonym in synonyms.split()}
    for command in commands:
        commands_by_word.setdefault(command.rpartition(" ")[2], []).append(command)
    matches = get_close_matches(word.lower(), commands_by_word, n=1, cutoff=0.7)
    return [f"comity {name}" for name in commands_by_word[matches[0]]] if matches else []
