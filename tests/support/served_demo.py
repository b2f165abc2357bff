"""Starts and stops `scripts/demo --all --serve`, for tests that use the demo's nodes while they are running."""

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
"""How long to wait for all of the demo's processes to exit, allowing for a slow machine under load."""
READY_MESSAGE = "Each organization's files are under"
"""The text that the demo prints when its setup is complete and it leaves the nodes running."""


@dataclass
class ServedDemo:
    """A `scripts/demo` process. `stderr_lines` contains the standard error output that has been read so far."""

    directory: Path
    process: subprocess.Popen[str]
    stderr_lines: list[str] = field(default_factory=list[str])
    output: str = ""

    @classmethod
    def start(cls) -> ServedDemo:
        """Start the demo, and wait until its nodes are serving.

        The demo's directory has a short path and is accessible to other users.
        """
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
            demo.stderr_lines.append(line)
            if READY_MESSAGE in line:
                return demo
        demo.stop()
        raise AssertionError("".join(demo.stderr_lines))

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def stop(self) -> int:
        """Interrupt the demo with SIGINT, as Ctrl-C does, and return its exit status."""
        if self.process.stdout is None or self.process.stdout.closed:
            return self.process.wait()
        if self.running:
            self.process.send_signal(signal.SIGINT)
        self.output, errors = self.process.communicate(timeout=SHUTDOWN_TIMEOUT_S)
        self.stderr_lines.append(errors)
        return self.process.returncode

    def parse_result(self) -> Any:
        """Parse the JSON that the demo prints as its last line. Call this after the demo has exited."""
        return json.loads(self.output or "{}")

    def remove(self) -> None:
        self.stop()
        shutil.rmtree(self.directory.parent, ignore_errors=True)
