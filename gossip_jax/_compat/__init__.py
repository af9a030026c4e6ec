"""The public names of earlier releases."""
