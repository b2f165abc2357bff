"""Verifies the report vectors in a process in which Comity's live sentences have been replaced.

`test_wording.py` runs this script. It prints the vectors and terms that the rewording affected.
"""

import ast
import json
import re
import sys
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any

MARKER = "REWORDED"
LIVE_MODULES = re.compile(
    r"comity\.(node\.(audit\.(?!html_report$)|client\.|derived_state\.|node_dir\.|messages\.(?!catalog)"
    r"|store\.history|views\.)"
    r"|protocol\.(bodies\.engine_media_types|decision_inputs\.value_obligations|errors|serialization\.name_escaping))"
)
"""The modules to reword. The strings in `audit.html_report` are markup, and those in `catalog` include keys."""
PROSE = re.compile(r"[A-Za-z]{2,}[,.:]? [A-Za-z]+|^[,;]? [a-z]+ ")
NOT_PROSE = re.compile(r"[\\\[=]|\b(SELECT|FROM|WHERE|CREATE|INSERT|DELETE|PRAGMA)\b")
STATUS_CODES = ("partly written", "never reported", "not confirmed")
read_code = SourceFileLoader.get_code


def reword_code(loader: SourceFileLoader, name: str) -> CodeType | None:
    if not LIVE_MODULES.match(name):
        return read_code(loader, name)
    module = ast.parse(loader.get_data(loader.path))
    for node in ast.walk(module):
        is_text = (
            isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value not in STATUS_CODES
        )
        if is_text and PROSE.search(node.value) and not NOT_PROSE.search(node.value):
            node.value = f"{MARKER} {node.value}"
    return compile(module, loader.path, "exec", dont_inherit=True)


def describe_all_terms() -> list[str]:
    """Return the sentence of each cause, need, and obligation in every frozen format."""
    from comity.node.audit.past_governance import GovernanceHistory
    from comity.node.messages.catalog import load_catalog
    from comity.protocol.bodies.outcome import Cause, Need, Obligation
    from report_vectors import VECTORS_BY_FORMAT

    return [
        GovernanceHistory(lambda _: None, "", 0, names=False, format_version=format_version).describe_reason(
            b"", term
        )
        for format_version in VECTORS_BY_FORMAT
        for code, (page, *_) in load_catalog().items()
        for values in [dict(page.example)]
        for term in (Cause(code, "", values), Need(code, values), Obligation(code, values))
    ]


def verify_reworded() -> dict[str, Any]:
    SourceFileLoader.get_code = reword_code
    from comity.node.messages.catalog import load_catalog
    from comity.node.messages.reason_text import format_cause
    from comity.protocol.bodies.engine_media_types import VIEW_MESSAGE
    from report_vectors import VECTORS_BY_FORMAT, verify_vector

    for page in (page for code_pages in load_catalog().values() for page in code_pages if page.sentence):
        object.__setattr__(page, "sentence", f"{MARKER} {page.sentence}")
    failures = [
        f"{folder.name}: {vector['about']}"
        for folder in VECTORS_BY_FORMAT.values()
        for vector in json.loads((folder / "expected.json").read_text())
        if vector["result"]["status"] == 0 and verify_vector(folder, vector) != vector["result"]
    ]
    current_texts = [format_cause("intent_expired", {}), VIEW_MESSAGE]
    return {
        "is_reworded": all(text.startswith(MARKER) for text in current_texts),
        "failures": failures,
        "reworded_terms": [sentence for sentence in describe_all_terms() if MARKER in sentence],
    }


if __name__ == "__main__":
    json.dump(verify_reworded(), sys.stdout)
