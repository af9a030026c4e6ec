"""mkdocs hooks: add the generated pages and the linked files of the repository, and adjust links."""

import posixpath
import re
import sys
from pathlib import Path
from typing import Any

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT), str(Path(__file__).parent)]

import notebooks  # noqa: E402
import pages  # noqa: E402

_PAGES = (path for one in ("*.md", "studies/*.md") for path in sorted((ROOT / "results").glob(one)))
RESULTS = [path for path in _PAGES if path.name != "REPORT.md"]
MOVED = {
    "README.md": "index.md",
    "results/REPORT.md": "report.md",
    **{name: name.lower() for name in ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")},
    **{path.relative_to(ROOT).as_posix(): f"results/{path.name}" for path in RESULTS},
}
"""Pages from outside docs/, by their path in the repository."""
ATTACHED = {
    f"results/studies/{path.name}": f"results/{path.name}"
    for path in (ROOT / "results" / "studies").iterdir()
    if path.suffix in (".png", ".csv")
}
"""The figures and data of studies, likewise."""
SOURCES = [
    *(f"examples/{path.name}" for path in (ROOT / "examples").glob("*.py")),
    *(f"gossip_jax/protocols/{name}.py" for name in pages.PROTOCOLS),
    *(
        f"gossip_jax/{name}.py"
        for name in ("functional", "schedules/rounds", "_training/decentralise", "runner/trainer/loop")
    ),
    "CITATION.cff",
    "Dockerfile",
]
"""Files that pages may link to. The site serves them as text."""
LINK = re.compile(r"(\]\()([^)#\s]+)((?:#[^)\s]*)?\))")
CODE = re.compile(r"(^```.*?^```)", re.MULTILINE | re.DOTALL)


def on_config(config: Any) -> Any:
    """Adds the generated pages to the navigation."""
    generated = {
        "Protocols": pages.PROTOCOLS,
        "Graphs": pages.GRAPHS,
        "Notebooks": notebooks.TITLES,
        "Results": {path.stem: _title(path) for path in RESULTS},
    }
    for section in config.nav:
        for title, entries in section.items():
            if title in generated:
                entries += [
                    {name: f"{title.lower()}/{file}.md"} for file, name in generated[title].items()
                ]
    return config


def _title(path: Path) -> str:
    return path.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def on_files(files: Files, config: Any) -> Files:
    """Adds the generated pages, and the files from outside docs/."""
    texts = {f"protocols/{name}.md": pages.protocol(name) for name in pages.PROTOCOLS}
    texts |= {f"graphs/{name}.md": pages.graph(name) for name in pages.GRAPHS}
    texts |= {f"notebooks/{name}.md": notebooks.page(name) for name in notebooks.TITLES}
    texts |= {f"notebooks/{name}.ipynb": notebooks.as_ipynb(name) for name in notebooks.TITLES}
    texts |= {"docstrings.md": pages.docstrings()}
    texts |= {to: (ROOT / origin).read_text(encoding="utf-8") for origin, to in MOVED.items()}
    for path, content in texts.items():
        files.append(File.generated(config, path, content=content))
    copies = {f"figures/{path.name}": path for path in (ROOT / "results" / "figures").glob("*.png")}
    copies |= {to: ROOT / origin for origin, to in ATTACHED.items()}
    copies |= {f"source/{name}.txt": ROOT / name for name in SOURCES}
    for path, origin in copies.items():
        files.append(File.generated(config, path, abs_src_path=str(origin)))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Files) -> str:
    """Turns links within the repository into links within the site."""
    path = page.file.src_uri
    if path == "index.md":  # the only page of its section
        page.meta["hide"] = ["navigation"]
    if path.startswith("protocols/"):  # a search for a protocol lists its own page before the studies
        page.meta["search"] = {"boost": 2}
    origin = {to: origin for origin, to in MOVED.items()}.get(path, f"docs/{path}")

    def resolve(link: re.Match[str]) -> str:
        before, target, after = link.groups()
        return before + _resolved(target, origin, path) + after

    parts = CODE.split(markdown)  # the odd ones are code blocks
    return "".join(part if index % 2 else LINK.sub(resolve, part) for index, part in enumerate(parts))


def _resolved(target: str, origin: str, path: str) -> str:
    if ":" in target:
        return target
    found = posixpath.normpath(posixpath.join(posixpath.dirname(origin), target))
    if found in (known := MOVED | ATTACHED):
        page = known[found]
    elif found in SOURCES:
        page = f"source/{found}.txt"
    elif found.startswith(("docs/", "results/figures/")):
        page = found.removeprefix("docs/").removeprefix("results/")
    else:
        raise PluginError(f"{origin} links to {target}, which the site does not have")
    return posixpath.relpath(page, posixpath.dirname(path) or ".")
