"""Trains and runs the module of a file that defines `build()`, and has no training loop of its own."""
