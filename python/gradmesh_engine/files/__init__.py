"""Watches the files that a script writes. Every process under `mesh run` imports this folder, so it imports no library."""
