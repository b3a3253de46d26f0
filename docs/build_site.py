"""`make docs`: the site in build/html and the manual page in build/man. A warning, such as a link that leads nowhere, fails it.

The pages are copied in the layout of the repository, so that the same relative links work in both. The README is the front page, and the
lists in docs/README.md are the navigation.
"""

from __future__ import annotations

import posixpath
import re
import shutil
import sys
from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.cmd.build import build_main
from sphinx.highlighting import lexers

from wheelsched import __version__

ROOT = Path(__file__).resolve().parents[1]
BUILD = ROOT / "build"
SOURCE = BUILD / "pages"
SETTINGS = {
    "project": "wheelsched",
    "version": __version__,
    "release": __version__,
    "extensions": ["myst_parser"],
    "myst_heading_anchors": 4,
    "smartquotes": False,  # which would turn --option into a dash
    "html_theme": "furo",
    "html_title": f"wheelsched {__version__}",
    "html_show_copyright": False,
    "html_copy_source": False,
    "man_pages": [("docs/reference/commands", "wheelsched", "a durable job scheduler", [], 1)],
}


def navigation(index: str) -> str:
    groups = {"The manual": ["Index <docs/README>"]}
    for section in index.split("\n## ")[1:]:
        links = re.findall(r"^- \[(.*?)\]\((.*?)\.md\)", section, re.MULTILINE)
        groups[section.partition("\n")[0]] = [f"{title} <{posixpath.normpath(f'docs/{page}')}>" for title, page in links]
    return "".join(toctree(pages, f":caption: {caption}") for caption, pages in groups.items())


def toctree(pages: list[str], option: str) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", option, "", *pages, "```", ""])


def gather() -> None:
    for folder in ("docs", "conf"):
        shutil.copytree(ROOT / folder, SOURCE / folder)
    shutil.copytree(ROOT / "examples", SOURCE / "examples", ignore=shutil.ignore_patterns("__pycache__"))
    for page in ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"):
        shutil.copy(ROOT / page, SOURCE)
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    added = {
        "index": readme + navigation((ROOT / "docs/README.md").read_text(encoding="utf-8")),
        "docs/architecture": toctree(["contributing/decisions/*"], ":glob:"),
    }
    for name, text in added.items():
        with (SOURCE / f"{name}.md").open("a", encoding="utf-8") as page:
            page.write(text)
    (SOURCE / "conf.py").write_text("".join(f"{name} = {value!r}\n" for name, value in SETTINGS.items()))


def main() -> None:
    for folder in (SOURCE, BUILD / "html", BUILD / "man"):
        shutil.rmtree(folder, ignore_errors=True)
    gather()
    lexers.update(crontab=TextLexer())
    for kind in ("html", "man"):
        if code := build_main(["-qWn", "-b", kind, "-d", str(SOURCE / ".doctrees"), str(SOURCE), str(BUILD / kind)]):
            sys.exit(code)
    print("open build/html/index.html, or: man build/man/wheelsched.1")


if __name__ == "__main__":
    main()
