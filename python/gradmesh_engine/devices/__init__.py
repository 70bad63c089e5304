"""Moves tensors between the host and a device, and among the devices of several trainers."""
