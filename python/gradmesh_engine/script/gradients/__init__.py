"""The weights and the sum of a step's gradients and buffers, and their way to the trainer."""
