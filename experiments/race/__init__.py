"""A race of whole commands over slow links: ours, PyTorch DDP and torchft's DiLoCo."""
