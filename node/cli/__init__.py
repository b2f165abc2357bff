"""The entry point of the `comity` command. It escapes characters that the output's encoding cannot represent.

`node/cli/assembly.py` builds the command from one folder per topic. Each module is named after its command:
`comity node backup` is in `node.py`, or in a `node_*.py` file next to it.
"""

import atexit
import codecs
import gc
import io
import sys


def main() -> None:
    """Run the `comity` command line."""
    # Objects created by imports are never freed, so avoid scanning them for garbage repeatedly and again at exit.
    gc.set_threshold(500_000, 20, 20)
    atexit.register(gc.freeze)
    escape_unencodable_output(sys.stdout)
    from comity.node.cli.assembly import COMMAND_FOLDERS, build_app
    from comity.node.cli.terminal.commands import stub_unused_commands

    # Load all commands if the first argument isn't one, because help and typo suggestions need the full list.
    app = build_app([name for name in sys.argv[1:2] if name in COMMAND_FOLDERS] or COMMAND_FOLDERS)
    stub_unused_commands(app, sys.argv[1:])
    app()


def main_dbt() -> None:
    """Run `comity-dbt`, which passes all of its arguments to dbt, for tools that accept only an executable's path."""
    sys.argv = ["comity", "dbt", "--", *(sys.argv[1:] or ["--help"])]
    main()


def escape_unencodable_output(stream: object) -> None:
    """Configure `stream` to write JSON-style escapes for characters that its encoding cannot represent.

    By default, such a character would raise an error and abort the command.
    """
    codecs.register_error("comity.json", _escape_as_json)
    if isinstance(stream, io.TextIOWrapper):
        stream.reconfigure(errors="comity.json")


def _escape_as_json(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    units = error.object[error.start : error.end].encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[i : i + 4]}" for i in range(0, len(units), 4)), error.end
