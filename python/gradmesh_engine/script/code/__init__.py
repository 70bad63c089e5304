"""Finds out whether the trainers have imported the same code."""
