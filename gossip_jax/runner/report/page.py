"""A report as one HTML file: it opens from a disk, without a network, and its figures answer."""

import base64
import html
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from markdown_it import MarkdownIt

from gossip_jax.runner.report.charts import Panel
from gossip_jax.runner.util import strict_json

_HERE = Path(__file__).parent


def page(title: str, texts: Mapping[str, str], charts: Mapping[str, Sequence[Panel] | bytes]) -> str:
    """An HTML page.

    Args:
      title: of the browser's window.
      texts: the report's pages, in Markdown, by their names, one after the other; HTML in them is shown
        as text. A link from one to another leads there.
      charts: what takes the place of each image, by its path; the bytes of a PNG, where it is shown as
        it is.
    """
    markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
    renderer: Any = markdown.renderer

    def image(tokens: Sequence[Any], index: int, *_: Any) -> str:
        path, name = unquote(str(tokens[index].attrs["src"])), html.escape(tokens[index].content)
        shown = charts[path]
        if isinstance(shown, bytes):
            return f'<img alt="{name}" src="data:image/png;base64,{base64.b64encode(shown).decode()}">'
        # As data within a page, "<" could end it.
        data = strict_json.dumps(shown).replace("<", r"\u003c")
        return (
            f'<span class="chart" role="figure" aria-label="{name}">'
            f'<script type="application/json">{data}</script></span>'
        )

    def link(tokens: Sequence[Any], index: int, options: Any, env: Any) -> str:
        name, is_page, _ = str(tokens[index].attrs["href"]).partition(".md")
        if is_page and name in texts:
            tokens[index].attrs["href"] = f"#{name}"
        return renderer.renderToken(tokens, index, options, env)

    renderer.rules |= {"image": image, "link_open": link}
    sections = "\n".join(
        f'<section id="{html.escape(name)}">\n{markdown.render(text)}</section>'
        for name, text in texts.items()
    )
    style, script = ((_HERE / name).read_text(encoding="utf-8") for name in ("page.css", "page.js"))
    return f"""<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy"
  content="default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:">
<title>{html.escape(title)}</title>
<style>
{style}</style>
<main>
{sections}
</main>
<script>
{script}</script>
</html>
"""
