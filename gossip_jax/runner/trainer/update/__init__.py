"""Forms one worker's step from the gradient, the optimizer and the protocol."""
