"""A Python process that does a script's leading imports before its job exists. jobs/python/spares.ts describes its life."""
