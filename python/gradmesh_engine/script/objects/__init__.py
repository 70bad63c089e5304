"""The objects that a script has attached, and how their state is read, packed and loaded."""
