"""Programs that a node starts by their paths. They import nothing of this package."""
