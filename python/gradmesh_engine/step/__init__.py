"""What the steps of scripts and of model files share: the sum of the gradients, its delivery, and the check of the loss."""
