"""Everything that a run stores: its directory, checkpoints, records, logs and exported models."""
