"""Commands about who may act: keys, credentials and agents."""
