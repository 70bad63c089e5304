"""Looks at an interpreter's packages, and builds virtual environments on top of it. jobs/python/interpreter.ts starts run.py.

It needs only the standard library and an installer, so that it starts quickly and also serves an interpreter without PyTorch.
"""
