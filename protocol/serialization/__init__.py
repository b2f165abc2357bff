"""Record serialization (encoding, identifiers, envelopes, and kinds), and parsing of hand-written TOML files."""
