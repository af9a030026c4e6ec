"""The training loop, its compiled program, and evaluation."""
