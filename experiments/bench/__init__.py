"""Benchmarks of training steps, exchanges and commands."""
