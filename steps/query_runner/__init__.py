"""The runner that agents' queries and pooled queries share, which finds asset versions and applies permits to them."""
