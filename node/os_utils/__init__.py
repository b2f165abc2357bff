"""What the node and the programs beside it need from their machine: a lock, files, a folder in memory, a proxy."""
