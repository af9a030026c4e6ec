"""Tasks: the data, the model, the loss and the metrics of a run."""
