"""Divides the calls of a script's modules among trainers, for `mesh python`. docs/internals/divided-calls.md has the design.

`copies` carries a module and its arguments to another process, `checks` decides whether a call may be divided, `host` runs in the script's
process, and trainer.py on each trainer.
"""
