"""A Sphinx extension that writes the text of each section for static/ranking.js.

Sphinx's own search finds only whole pages that contain every word, so it answers few questions.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util import logging

QUERIES = Path(__file__).with_name("queries.txt")
#: By the first prefix of a page's name that matches. Guides go before pages that only mention a subject.
PAGE_WEIGHTS = {
    "index": 0.5,
    "benchmarks": 0.7,
    "design/": 0.75,
    "operate/upgrading": 0.85,
    "reference/api/": 0.6,
    "reference/": 0.85,
    "repository/sdk/": 0.85,
    "repository/": 0.5,
    "": 1.0,
}


def passages(parent: nodes.Element) -> Iterator[str]:
    """The paragraphs, table rows and code blocks, without those of subsections."""
    for node in parent.children:
        if isinstance(node, nodes.row):
            yield " · ".join(cell.astext() for cell in node.children)
        elif isinstance(node, (nodes.paragraph, nodes.literal_block)):
            yield node.astext()
        elif isinstance(node, nodes.Element) and not isinstance(node, (nodes.section, nodes.thead)):
            yield from passages(node)


def aliases(section: nodes.section) -> list[str]:
    """Other titles by which readers look for the section, from `<!-- search: TITLE, TITLE -->` below its heading."""
    for node in section.children:
        if isinstance(node, nodes.raw) and (comment := re.match(r"<!-- search:(.*?)-->", node.astext(), re.DOTALL)):
            return [title.strip() for title in comment[1].split(",")]
    return []


def read_queries() -> dict[str, list[str]]:
    """The queries of each PAGE#ANCHOR in queries.txt."""
    queries: dict[str, list[str]] = {}
    target = ""
    for line in QUERIES.read_text("utf-8").splitlines():
        if line[:1].isspace():
            queries.setdefault(target, []).extend(query.strip() for query in line.split(";"))
        elif line and not line.startswith("#"):
            target = line.strip()
    return queries


def write_index(app: Sphinx, error: Exception | None) -> None:
    if error:
        return
    queries = read_queries()
    sections = []
    for page in sorted(app.env.found_docs):
        if "nosearch" in app.env.metadata[page]:
            continue
        weight = next(weight for prefix, weight in PAGE_WEIGHTS.items() if page.startswith(prefix))
        for section in app.env.get_doctree(page).findall(nodes.section):
            sections.append(
                {
                    "url": f"{page}.html#{section['ids'][0]}",
                    "page": app.env.titles[page].astext(),
                    "heading": section[0].astext(),
                    "aliases": aliases(section),
                    "queries": queries.pop(f"{page}#{section['ids'][0]}", []),
                    "weight": weight,
                    "passages": list(passages(section)),
                }
            )
    for target in queries:
        logging.getLogger(__name__).warning("%s: no section %s. hint: rename or delete its entry", QUERIES, target)
    # A script, because a page on file:// may not fetch JSON.
    Path(app.outdir, "searchindex.js").write_text(f"const SECTIONS = {json.dumps(sections)};\n")


def setup(app: Sphinx) -> None:
    app.connect("build-finished", write_index)
