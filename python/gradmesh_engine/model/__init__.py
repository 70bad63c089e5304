"""Shares, checks and saves a module's parameters, gradients and buffers."""
