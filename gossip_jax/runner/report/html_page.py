"""A report as one HTML file that needs no network and no other file."""

import html
from collections.abc import Sequence
from importlib import resources
from typing import Any

from markdown_it import MarkdownIt
from plotly.offline import get_plotlyjs

from gossip_jax.runner.report import interactive_charts
from gossip_jax.runner.report.charts import Figure
from gossip_jax.runner.report.document import Document, figure_path
from gossip_jax.runner.util import escaping, strict_json

_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data: blob:"
)


def render(document: Document) -> str:
    """Returns all pages one after the other, with interactive figures in place of the images."""
    markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
    renderer: Any = markdown.renderer
    figures = {figure_path(name): figure for name, figure in document.figures.items()}

    def image(tokens: Sequence[Any], index: int, *_: Any) -> str:
        return _figure(figures[tokens[index].attrs["src"]])

    def link(tokens: Sequence[Any], index: int, options: Any, env: Any) -> str:
        name = tokens[index].attrs["href"].removesuffix(".md")
        if name in document.pages:
            tokens[index].attrs["href"] = f"#page-{name}"
        return renderer.renderToken(tokens, index, options, env)

    renderer.rules |= {"image": image, "link_open": link}
    # An id becomes a global variable of JavaScript, so it has a prefix that no variable can have.
    sections = "\n".join(
        f'<section id="page-{name}">\n{markdown.render(page.text)}</section>'
        for name, page in document.pages.items()
    )
    title = next(iter(document.pages.values())).title
    style, script = (
        resources.files(__name__.rpartition(".")[0]).joinpath(name).read_text(encoding="utf-8")
        for name in ("page.css", "page.js")
    )
    return f"""<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="{_POLICY}">
<title>{html.escape(escaping.one_line(title))}</title>
<style>
{style}</style>
<main>
{sections}
</main>
<script>{get_plotlyjs() if figures else ""}</script>
<script>
{script}</script>
</html>
"""


def _figure(figure: Figure) -> str:
    # Inside a script element, "<" could start its end tag.
    panels = (
        strict_json.dumps(panel).replace("<", r"\u003c")
        for panel in interactive_charts.figures(figure.chart)
    )
    plots = "".join(
        f'<script type="application/json">{panel}</script><span class="plot"></span>'
        for panel in panels
    )
    label = html.escape(escaping.one_line(figure.caption))
    return f'<span role="figure" aria-label="{label}">{plots}</span>'
