"""What the adapters of all frameworks share. See docs/internals/adapters.md."""
