"""Modules that are split into parts, each of which a trainer holds."""
