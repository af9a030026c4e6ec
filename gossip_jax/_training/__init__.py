"""Training with a protocol in your own loop: the optimizer, placement, epochs and measurements."""
