"""Scripts that do not import gradmesh. A case is a few lines that follow the text of one of the programs."""
