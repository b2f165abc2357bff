"""Makes dbt's partial parsing notice the edits that it would miss, so that dbt runs the files that Comity hashed.

dbt doesn't read a YAML file whose modification time is unchanged. dbt 1.12 also ignores changes to whitespace, although
a line break can end a SQL comment.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from comity.steps.dbt.patching import patch_method


def install_stale_file_check() -> None:
    patch_method(import_module("dbt.parser.partial").PartialParsing, "build_file_diff", _mark_stale_files)


def _mark_stale_files(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
    parsing = arguments["self"]
    for name, saved in parsing.saved_files.items():
        file = parsing.new_files.get(name)
        if file is None or file.checksum != saved.checksum:
            continue
        if not _is_current(file, saved, parsing.saved_manifest):
            load_file = import_module("dbt.parser.read_files").load_source_file
            parsing.new_files[name] = load_file(file.path, file.parse_file_type, file.project_name, {})
            saved.checksum = saved.checksum.empty()
    return original()


def _is_current(file: Any, saved: Any, manifest: Any) -> bool:
    """Check whether what dbt saved from its last parse of a file still matches the file's content."""
    if file.parse_file_type == "schema":
        text = import_module("dbt_common.clients.system").load_file_contents(file.path.absolute_path)
        try:
            return bool((import_module("dbt.clients.yaml_helper").load_yaml_text(text) or {}) == saved.dfy)
        except import_module("dbt_common.exceptions").DbtRuntimeError:
            # dbt reports the syntax error, with the file's name, when it loads the file.
            return False
    if not file.contents or not hasattr(saved, "macros"):
        return True
    code = [manifest.macros[name].macro_sql for name in saved.macros if name in manifest.macros]
    for name in saved.nodes:
        # A disabled model can have an enabled one's ID, and a documentation file lists the nodes that use it.
        nodes = (manifest.nodes.get(name), *manifest.disabled.get(name, ()))
        code += [node.raw_code for node in nodes if node is not None and node.file_id == saved.file_id]
    return all(text in file.contents for text in code)
