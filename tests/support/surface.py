"""Lists the names in Comity's command-line interface: commands, options, and documented `--json` fields."""

import re

from command_line import get_root_command
from manual import DOCS


def build_command_surface():
    """Map each command, such as `comity node start`, to its options and the positions of its arguments."""
    surface = {}
    pending = [("comity", get_root_command())]
    while pending:
        name, command = pending.pop()
        arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
        surface[name] = {str(position + 1) for position in range(len(arguments))}
        for parameter in command.params:
            if parameter not in arguments:
                surface[name].update(parameter.opts, parameter.secondary_opts)
        pending += [(f"{name} {word}", child) for word, child in getattr(command, "commands", {}).items()]
    return surface


def list_documented_fields(command):
    """Return the fields that the `--json` reference page lists for `command`."""
    page = (DOCS / "reference" / "json.md").read_text(encoding="utf-8")
    section = page.partition(f"## `comity {command}`\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`[^|]+) \|", section, re.MULTILINE)
    return {name for row in rows for name in re.findall(r"`(\w+)`", row)}
