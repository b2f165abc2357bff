"""Writes the signed report directories for `comity audit` and `comity usage`, and checks them for `comity verify`."""
