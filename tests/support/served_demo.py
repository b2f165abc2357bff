"""The demo as somebody leaves it running: `scripts/demo --all --serve`, from its start to its last line."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

SCRIPT = str(Path(__file__).parents[2] / "scripts/demo")
SHUTDOWN_TIMEOUT_S = 60
"""For the end of all processes, on a slow machine with other load."""
READY_MESSAGE = "Each organization's files are under"
"""Said when everything is there and the nodes are left running."""


@dataclass
class ServedDemo:
    """The demo's process. `told` is what it has said so far."""

    place: Path
    process: subprocess.Popen[str]
    told: list[str] = field(default_factory=list[str])
    output: str = ""

    @classmethod
    def start(cls) -> ServedDemo:
        """Start it, and wait until it serves. Its folder can be reached by other users, and its path is short."""
        folder = Path(tempfile.mkdtemp(prefix="demo-test-", dir="/tmp"))
        folder.chmod(0o755)
        demo_dir = folder / "kept"
        demo = cls(
            demo_dir,
            subprocess.Popen(
                [SCRIPT, "--all", "--json", "--serve", "--keep", str(demo_dir)],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            ),
        )
        assert demo.process.stderr is not None
        for line in demo.process.stderr:
            demo.told.append(line)
            if READY_MESSAGE in line:
                return demo
        demo.stop()
        raise AssertionError("".join(demo.told))

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def stop(self) -> int:
        """Interrupt it, as Ctrl-C does, and return its exit status."""
        if self.process.stdout is None or self.process.stdout.closed:
            return self.process.wait()
        if self.running:
            self.process.send_signal(signal.SIGINT)
        self.output, errors = self.process.communicate(timeout=SHUTDOWN_TIMEOUT_S)
        self.told.append(errors)
        return self.process.returncode

    def parse_result(self) -> Any:
        """Its last line, for programs, once it has ended."""
        return json.loads(self.output or "{}")

    def remove(self) -> None:
        self.stop()
        shutil.rmtree(self.place.parent, ignore_errors=True)
