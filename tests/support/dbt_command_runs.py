"""Runs a warehouse contract test's models through `comity dbt`, with a real policy that yields the test's permits."""

from __future__ import annotations

import json
from collections import defaultdict
from types import SimpleNamespace

from comity.node.client import CodedReason
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from dbt_commands import DbtCommand
from study_coalitions import NORTH, build_policy_toml


def _format_toml(value):
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {_format_toml(item)}" for key, item in value.items()) + " }"
    return json.dumps(value)


def build_policy_entry(permitted):
    """Return the data class and settings of a policy entry that yields the columns and obligations in `permitted`."""
    tables = defaultdict(dict)
    lists = defaultdict(list)
    for obligation in permitted.obligations:
        options = dict(obligation.parameters)
        column = options.pop("column")
        match obligation.code:
            case "fixed" if options:
                tables["mask"][column] = options["value"]
            case "fixed":
                lists["mask"].append(column)
            case "coarser":
                tables["generalize"][column] = options.get("to", options)
            case "min_count":
                tables["min_count"][column] = options["least"]
            case "min_group_rows":
                tables["min_group"] = {
                    "by": [*tables["min_group"].get("by", ()), column],
                    "size": options["rows"],
                }
            case code:
                lists[{"pseudonym": "pseudonymize"}.get(code, code)].append(column)
    if permitted.columns:
        lists["keep"] = permitted.columns
    if not permitted.export and "email" in permitted.columns and "mask" not in tables:
        lists["keep_personal"] = ["email"]
    settings = (f"{key} = {_format_toml(value)}" for key, value in (*tables.items(), *lists.items()))
    return "\n".join(["outgoing" if permitted.export else "internal", *settings])


class CommandRunner:
    """A node whose `run` method stands in for `dbt_projects.GovernedRun`."""

    def __init__(self, harness):
        self._harness = harness
        self._node = harness.member(NORTH)
        self._policy = ""

    def run(self, folder, *arguments, models, warehouse):
        names = {model: model.split(".")[2] for model in models}
        entries = {f"*/{names[model]}": build_policy_entry(permitted) for model, permitted in models.items()}
        policy = f'closed = ["outgoing"]\n{build_policy_toml(entries)}'
        if policy != self._policy:
            publish = self._harness.change_policy if self._policy else self._harness.create_coalition
            publish("home", [self._node], policy)
            self._policy = policy
        command = DbtCommand(
            folder, "--json", *arguments, warehouse=warehouse, COMITY_HOME=str(self._node.home)
        )
        return SimpleNamespace(
            status=command.status,
            output=command.output,
            results={
                result["unique_id"]: (result["status"], result["message"])
                for result in command.artifact["results"]
            },
            built={model: self._describe_model(command, name) for model, name in names.items()},
        )

    def _describe_model(self, command, name):
        """Return the fields of a `ModelResult` that are available from the command's output or the node's record."""
        report = command.report["models"][name]
        if report["causes"]:
            return SimpleNamespace(problem=CodedReason(report["causes"][0], message=command.messages[name]))
        assert report["record"], command.output
        version = self._node.get_latest_version(name)
        assert version["actuation"] == report["record"]
        return SimpleNamespace(
            problem=None, rows=version["rows"], keeps_rows=OLDER_ROWS_SUFFIX in version["media_type"]
        )
