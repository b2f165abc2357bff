"""Install the programs beside which users run Comity, each into a folder of its own below `.venv-neighbours`."""

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / ".venv-neighbours"


def install_python_environment(name, *arguments, python=sys.executable):
    """The `bin` folder of an environment. The arguments are those of `uv pip install`, as in `"-e", ".[tables]"`."""
    uv, env_dir = ROOT / "scripts/_uv", FOLDER / name
    create = [uv, "venv", "--python", python, env_dir]
    return _install_once(env_dir, create, [uv, "pip", "install", "--python", env_dir, *arguments])


def install_conda_environment(name, *packages):
    """The `bin` folder of programs from conda-forge."""
    if shutil.which("micromamba") is None:
        pytest.skip(f"{name} comes from conda-forge: install micromamba")
    channel = ("--override-channels", "-c", "conda-forge")
    return _install_once(
        FOLDER / name, ["micromamba", "create", "-y", "-p", FOLDER / name, *channel, *packages]
    )


def _install_once(place, *commands):
    """Run the commands, unless they have made this folder. Workers that want the same folder take turns."""
    FOLDER.mkdir(exist_ok=True)
    stamp, expected_stamp = place / "made-by", str(commands)
    with (FOLDER / f"{place.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != expected_stamp:
            shutil.rmtree(place, ignore_errors=True)
            for command in commands:
                subprocess.run(command, cwd=ROOT, check=True)
            stamp.write_text(expected_stamp)
    return place / "bin"
