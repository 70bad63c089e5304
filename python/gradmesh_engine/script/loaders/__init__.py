"""The samples of a script's loader by their positions, and the random numbers behind their order."""
