"""OS utilities: a process lock, files, request pipes, an in-memory directory, HTTP proxies, and garbage collection."""
