"""Functions and classes that run on the mesh. The node makes all decisions, in actors/python."""
