"""The queries of an agent: a runner that makes permitted extracts, and a sandbox in which SQL runs over them."""
