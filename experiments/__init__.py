"""This project's own studies, run from a checkout: the thesis's tables, slow links, benchmarks."""
