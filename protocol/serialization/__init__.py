"""How a record is written: encoding, names, envelope and kinds. Also the TOML files that people write."""
