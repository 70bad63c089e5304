"""Moves weights and gradients along a chain of trainers, so that the script's link carries each once."""
