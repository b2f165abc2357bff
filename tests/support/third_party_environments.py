"""Installs third-party programs for integration tests, each in its own folder under `.venv-neighbours`."""

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / ".venv-neighbours"


def install_python_environment(name, *arguments, python=sys.executable):
    """Create a virtual environment if necessary, and return its `bin` folder.

    `arguments` are passed to `uv pip install`, for example `"-e", ".[tables]"`.
    """
    uv = ROOT / "scripts/_uv"
    env_dir = FOLDER / name
    create = [uv, "venv", "--python", python, env_dir]
    return _install_once(env_dir, create, [uv, "pip", "install", "--python", env_dir, *arguments])


def install_conda_environment(name, *packages):
    """Install `packages` from conda-forge if necessary, and return the environment's `bin` folder."""
    if shutil.which("micromamba") is None:
        pytest.skip(f"{name} comes from conda-forge: install micromamba")
    channel = ("--override-channels", "-c", "conda-forge")
    return _install_once(
        FOLDER / name, ["micromamba", "create", "-y", "-p", FOLDER / name, *channel, *packages]
    )


def _install_once(directory, *commands):
    """Run the install commands unless the same commands already created `directory`, and return its `bin` folder.

    A file lock makes test workers that need the same folder take turns.
    """
    FOLDER.mkdir(exist_ok=True)
    stamp = directory / "made-by"
    expected_stamp = str(commands)
    with (FOLDER / f"{directory.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != expected_stamp:
            shutil.rmtree(directory, ignore_errors=True)
            for command in commands:
                subprocess.run(command, cwd=ROOT, check=True)
            stamp.write_text(expected_stamp)
    return directory / "bin"
