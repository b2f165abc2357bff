"""Names the checks under which dbt's data tests are recorded, so that one test's pass can't clear another's failure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from comity.protocol.serialization.identifiers import sha256
from comity.steps.lifecycle.check_results import CHECK_NAME_MAX


def name_ambiguous_tests(names: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return a distinct name for each test whose name would otherwise be recorded for another test too.

    `names` has the unique ID and name of each of a project's nodes. Include the disabled ones, because another target
    or variable may enable them.
    """
    by_name = defaultdict[str, dict[str, str]](dict)
    for unique_id, name in names:
        if unique_id.startswith("test."):
            by_name[name[:CHECK_NAME_MAX]][unique_id] = name
    renamed = dict[str, str]()
    for tests in by_name.values():
        if len(tests) > 1:
            renamed |= {key: f"{sha256(key.encode()).hex()[:8]}_{name}" for key, name in tests.items()}
    return renamed
