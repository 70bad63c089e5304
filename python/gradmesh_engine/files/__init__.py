"""Watches the files that a script writes. Every process under `mesh run` imports this folder, so it imports no library.

The audit hook copies a file itself before the script writes to it, because a DataLoader worker has no connection to the trainer.
"""
