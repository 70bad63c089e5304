"""Reads batches, divides them, and decides how their parts add up."""
