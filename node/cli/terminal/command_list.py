"""The list of commands in `comity --help`, and the hints for words that are not commands."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

GROUPS: Final = {
    "Daily work": {
        "init": "Set up your organization's node and its first rules.",
        "node": "Start, stop, check, back up and restore a node.",
        "policy": "Write, test and publish rules, such as masking rules.",
        "audit-mode": "See what policy would change, without enforcing it.",
        "why": "Explain what happened to a run, an asset or a column.",
        "waiting": "List the steps that wait, and what they need.",
        "approve": "Approve or decline a step that waits.",
        "lineage": "Show where data came from, and export the proof.",
        "audit": "Write a report from the audit log, with its proofs.",
        "verify": "Verify a bundle or a report offline.",
        "coalition": "Found, join, change and leave a coalition.",
        "page": "Print a link to the node's web page.",
        "pool": "Ask all sites one question, and pool their answers.",
    },
    "Run pipelines": {
        "exec": "Run any command as a governed step.",
        "adopt": "Bring existing data into lineage.",
        "code": "Review code, or sign as its author.",
        "launch": "Launch a Dagster run under your own key.",
        "preview": "Try a pull request beside production.",
        "intent": "List and withdraw requests, or predict a decision.",
        "dev": "Try Comity with three throw-away members.",
        "cause": "Explain a cause code, and say how to fix it.",
    },
    "Write rules": {
        "taxonomy": "Check the classes of authority.",
        "reference": "Publish the code and machines that you trust.",
        "evidence": "Check the evidence of a TPM or a confidential machine.",
    },
    "Work with partners": {
        "share": "Give partners a table through your node.",
        "offer": "Offer a table for the pooled queries of partners.",
        "release": "Approve that a partner gets an asset.",
        "owner-policy": "Say how you consent to the use of your data.",
        "waive": "Waive your consent right over outputs.",
        "transition": "List waivers; allow a lower tier or another coalition.",
    },
    "Give access": {
        "key": "Create keys, and replace lost or stolen keys.",
        "credential": "Issue, list and revoke credentials.",
        "renew": "Renew certificates, credentials and consents.",
        "ticket": "Sign a launch ticket for one run.",
        "agent": "Watch, suspend, resume and narrow agents.",
        "mcp": "Let an agent query data under policy, over MCP.",
    },
    "Audit": {
        "uses": "Show who used a table, and for which purpose.",
        "withheld": "Show the rows that policy left out of your tables.",
        "decision": "List past decisions, and show their votes.",
        "usage": "Count governed work, and compare statements of usage.",
        "invalidate": "Say that a version is wrong, so that nobody uses it.",
        "verification": "Confirm a version; list and withdraw such reports.",
        "record": "Show and submit signed records.",
    },
    "Operate": {
        "config": "Check the settings of a node.",
        "worker": "Give other hosts and users access to the node.",
    },
}
"""Each command with its line, which has to fit a terminal of 80 columns. Help and the manual keep this order."""

FRONT: Final = GROUPS["Daily work"]
"""The commands that `comity --help` shows."""

_MEANT: Final = {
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
"""Words that people know from other tools, and the commands for them."""


def meant_by(word: str, commands: Collection[str]) -> list[str]:
    """Return the commands that somebody may mean by a word that is not a command.

    Args:
        commands: all commands and groups, without `comity`: `node`, `node status`.
    """
    from difflib import get_close_matches

    known: dict[str, list[str]] = {}
    for words, meant in _MEANT.items():
        known |= {synonym: list(meant) for synonym in words.split()}
    for command in commands:
        known.setdefault(command.rpartition(" ")[2], []).append(command)
    near = get_close_matches(word.lower(), known, n=1, cutoff=0.7)
    return [f"comity {name}" for name in known[near[0]]] if near else []
