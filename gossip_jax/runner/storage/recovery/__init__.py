"""Recovery from non-finite workers and from lost processes."""
