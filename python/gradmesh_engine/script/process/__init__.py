"""What surrounds the loops: unchanged scripts, launchers, trackers and the script's end."""
