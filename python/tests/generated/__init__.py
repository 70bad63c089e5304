"""Generates training scripts and compares their jobs with stock PyTorch. See README.md."""
