"""Tests which parallel assignments `scripts/check-assignments` rejects, and which it has to leave alone."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[1] / "scripts/check-assignments"

SPLITTABLE = [
    "a, b = f(), g()",
    "a, b = b, g()",
    "self.a, self.b = f(), b",
    "try:\n    c, d = f(), g()\nexcept ValueError:\n    return\nprint(c)",
]
NOT_SPLITTABLE = [
    "a, b = f()",
    "a, b = b, a",
    "a, *b = f(), g(), h()",
    "self.a, self.b = f(), g()",
    "a[0], b = f(), g()",
    "try:\n    a, b = f(), g()\nexcept ValueError:\n    print(a)",
    "with suppress(ValueError):\n    a, b = f(), g()\nprint(a)",
    "def g():\n    return a\na, b = f(), g()",
    "global c\nc, b = f(), g()",
]


@pytest.mark.parametrize("body", [*SPLITTABLE, *NOT_SPLITTABLE])
def test_rejects_only_assignments_that_are_safe_to_split(tmp_path, body):
    path = tmp_path / "example.py"
    path.write_text("def update(self, a, b):\n" + textwrap.indent(body, "    "))
    result = subprocess.run([sys.executable, SCRIPT, path], capture_output=True, text=True, check=False)
    expected_count = 1 if body in SPLITTABLE else 0
    assert result.stderr == ""
    assert result.returncode == expected_count
    assert result.stdout.count(f"{path}:") == expected_count
