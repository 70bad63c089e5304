"""Gives the plain variables of a script with its own loop the values that they have in one process."""
