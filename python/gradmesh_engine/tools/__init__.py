"""Programs that a node starts by their paths. They import nothing from the other folders of this package."""
