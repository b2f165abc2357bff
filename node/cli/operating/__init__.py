"""Make and run a node, and give access to it: `comity init`, `node`, `config`, `worker` and `page`."""
