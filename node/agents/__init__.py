"""Agents that ask in SQL: their delegations, the tables that they may read, and the runners of their queries."""
