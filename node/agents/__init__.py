"""SQL access for AI agents: their delegated credentials, the tables that they may read, and the query runners."""
