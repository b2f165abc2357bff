"""Commands that create, run, and grant access to a node: `comity init`, `node`, `config`, `worker`, and `page`."""
