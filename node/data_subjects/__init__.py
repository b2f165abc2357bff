"""The index of the people about whom a version holds decisions, and the requests that keep and search it."""
