"""Reports of finished runs: tables and plots as Markdown, HTML, LaTeX, PDF and CSV.

`results` reads the records, `build` turns them into a `Document`, and `output` writes it.
"""
