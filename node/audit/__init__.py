"""`comity audit` and `comity usage`: write folders that a node signs, and check them for `comity verify`."""
