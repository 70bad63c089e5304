"""The side of the script, whose process is the host of its job."""
