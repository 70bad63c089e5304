"""The check of the loss, the comparison of trainers, and the undoing of their trials."""
