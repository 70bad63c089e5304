"""The private names and the patches of the libraries that the engine builds on."""
