"""Times training on one GPU, beside plain JAX and PyTorch."""
