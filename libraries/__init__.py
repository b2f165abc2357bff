"""Libraries that both the node and the steps use. They import neither, and know nothing about the node's API."""
