"""Tests that an interrupt stops `comity dev` even if it arrives while Python is ignoring exceptions."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, time
from comity.node.dev.interrupts import install_interrupt_handlers, ignore_interrupts, defer_interrupts

class Dropped:
    def __del__(self):
        os.kill(os.getpid(), signal.{name})
        time.sleep(0)

install_interrupt_handlers()
try:
    with defer_interrupts():
        os.kill(os.getpid(), signal.{name})
        print("put off", flush=True)
    Dropped()
    print("dropped", flush=True)
    time.sleep(20)
except KeyboardInterrupt:
    ignore_interrupts()
    os.kill(os.getpid(), signal.{name})
    print("heard")
"""


@pytest.mark.parametrize("name", [signal.SIGINT.name, signal.SIGTERM.name])
@pytest.mark.mostly_slow(2)
def test_interrupt_swallowed_by_python_is_raised_again(name: str) -> None:
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(name=name)],
        capture_output=True,
        text=True,
        timeout=15,
        check=True,
    )
    assert result.stdout.split() == ["put", "off", "dropped", "heard"], result.stderr
