"""The files of one node: settings, keys, tokens. `oidc_client` asks the provider that the settings name.

Begin with `home`, which names every file.
"""
