"""What a trainer holds and computes for its script. trainer.py answers the requests."""
