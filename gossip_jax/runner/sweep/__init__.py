"""Tables of experiments: their TOML files, and the sweep that trains their missing runs."""
