"""What a run prints: warnings, estimates, progress and results."""
