"""All that a trainer needs from another one to continue a script."""
