"""Compiles training programs for eight NVIDIA GPUs, on a machine that has none."""
