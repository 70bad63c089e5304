"""Trains with a script that owns its loop. See docs/internals/attach.md."""
