"""Carries a module, its tensors and its arguments to another process."""
