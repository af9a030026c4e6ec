"""Simulated slow networks on one machine, and the workers that are measured behind them."""
