"""Computes one part of a call under observation, and finds out whether the parts make up the whole."""
