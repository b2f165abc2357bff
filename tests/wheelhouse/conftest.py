"""Adds `scripts` to `sys.path` for these tests, because the dependency checker isn't part of the package."""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "scripts"))
