"""Compares scripts whose calls are divided, as under `mesh python`, with plain Python."""
