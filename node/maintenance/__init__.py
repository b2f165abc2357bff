"""Creates, checks, backs up, and restores node directories, rotates keys, and implements `comity node doctor`.

Start with `node/maintenance/new_node_directory.py`. The `doctor` module combines the findings of the `doctor_*`
modules.
"""
