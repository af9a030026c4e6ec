"""Pretrained models: their files, their layers, and the adapters that train in their place."""
