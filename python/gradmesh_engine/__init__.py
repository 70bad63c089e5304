"""The Python side of gradmesh's PyTorch engine. A node starts it as a child process, and it needs no package but torch."""
