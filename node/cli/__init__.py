"""The entry point of `comity`. It escapes characters that the encoding of the output lacks.

`assembly` puts the command together from a folder for each subject.
A module has the name of its command: `comity node backup` is in `node.py`, or in a `node_*.py` beside it.
"""

import atexit
import codecs
import gc
import io
import sys


def main() -> None:
    """The entry point."""
    # The objects that imports make stay. Python would look through them for garbage again and again, and at its end.
    gc.set_threshold(500_000, 20, 20)
    atexit.register(gc.freeze)
    escape_unencodable_output(sys.stdout)
    from comity.node.cli.assembly import COMMAND_FOLDERS, build_app
    from comity.node.cli.terminal.commands import stub_unused_commands

    # Help, and the hints for a wrong word, need all commands.
    app = build_app([name for name in sys.argv[1:2] if name in COMMAND_FOLDERS] or COMMAND_FOLDERS)
    stub_unused_commands(app, sys.argv[1:])
    app()


def escape_unencodable_output(stream: object) -> None:
    """Let a stream escape the characters that its encoding lacks, as in JSON. By default, they end the command."""
    codecs.register_error("comity.json", _escape_as_json)
    if isinstance(stream, io.TextIOWrapper):
        stream.reconfigure(errors="comity.json")


def _escape_as_json(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    units = error.object[error.start : error.end].encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[i : i + 4]}" for i in range(0, len(units), 4)), error.end
