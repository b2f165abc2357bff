"""OS utilities: a process lock, files, an in-memory directory, HTTP proxies, and garbage collection."""
