"""OS utilities for the node and its tools: a process lock, files, an in-memory directory, and HTTP proxies."""
