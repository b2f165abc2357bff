"""The files in a node directory: settings, keys, and tokens.

Start with `node/node_dir/node_directory.py`, which defines the path of every file. `node/node_dir/oidc_client.py`
communicates with the OpenID Connect provider that the settings specify.
"""
