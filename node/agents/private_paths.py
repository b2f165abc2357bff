"""Lists the node's files outside its directory, which the project code that a runner loads must not read."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory


def list_private_paths(home: NodeDirectory, config: Config, data: Sequence[str]) -> list[str]:
    """List what the node keeps elsewhere through a setting or a symbolic link, except for links to `data`."""
    store = config.get_store_path(home.path).resolve()
    paths = [store, *store.parent.glob(f"{store.stem}*{store.suffix}*")]
    names = (name for name in dir(config) if name.endswith(("_password_file", "_token_file", "_secret_file")))
    secrets = [config.workers_key_file, *(getattr(config, name) for name in names)]
    paths += [home.path / Path(secret).expanduser() for secret in secrets if secret]
    locations = [Path(location) for location in (*data, sys.prefix)]
    for folder in (home.path, home.keys, home.tokens, home.workers, home.coalitions_dir):
        for path in folder.absolute().glob("*"):
            if not any(location.is_relative_to(path) for location in locations):
                paths.append(path)
    root = home.path.resolve()
    return [path for path in map(os.path.realpath, paths) if not Path(path).is_relative_to(root)]
