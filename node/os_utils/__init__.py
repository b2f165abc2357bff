"""Operating system utilities for the node and its tools: a process lock, files, shared memory, and HTTP proxies."""
