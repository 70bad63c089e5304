"""What `--shard` and `--pipeline` change in a script's loops."""
