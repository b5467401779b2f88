"""Builds the manual as a static site with search: `python -m tests.tools.manual_site [DIRECTORY]`.

The pages are written as plain Markdown for a repository, so Zensical gets an adapted copy of them:

- The navigation is the list in docs/index.md.
- A fence keeps only its language, and the file name if it has one.
- Linked files outside docs/ are copied below repository/. Links to folders become plain text.

The build is strict: a broken link or anchor fails it.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"

_FENCE_OR_LINK = re.compile(
    r"^```(?P<language>\w+) ?(?P<rest>[^\n]*)\n(?P<code>.*?)^```$|\[(?P<text>[^\[\]]*)\]\((?P<target>[^)\s:]+)\)",
    re.MULTILINE | re.DOTALL,
)
# Browsers display these. Other files get the suffix .txt, or they would be downloaded.
_DISPLAYED = {".md", ".png", ".svg", ".html", ".json"}
_STYLE = ".md-grid { max-width: 76rem; }\n.md-typeset td code { word-break: normal; }\n"
_SETTINGS = {
    "site_name": "kvstore",
    "extra_css": ["manual.css"],
    "extra": {"generator": False},
    "theme": {
        "font": False,  # the default fonts come from another host
        "features": ["content.code.copy", "navigation.footer", "search.highlight"],
        "palette": [
            {"media": "(prefers-color-scheme: light)", "scheme": "default"},
            {"media": "(prefers-color-scheme: dark)", "scheme": "slate"},
        ],
    },
    "markdown_extensions": ["tables", "pymdownx.highlight", "pymdownx.superfences", {"toc": {"permalink": True}}],
    "validation": {"links": {"not_found": "warn", "anchors": "warn"}},
}


def site_path(file: Path) -> Path:
    """The path that a repository file has among the site's sources."""
    path = file.relative_to(DOCS) if file.is_relative_to(DOCS) else "repository" / file.relative_to(ROOT)
    return path if path.suffix in _DISPLAYED else path.with_name(f"{path.name}.txt")


def navigation() -> list[object]:
    """A section for each heading of the index, with the first link of each list item."""
    sections: list[object] = [{"Contents": "index.md"}]
    for section in (DOCS / "index.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        heading, _, body = section.partition("\n")
        links = re.findall(r"(?m)^- \[([^\]]+)\]\(([^)#]+)\)", body)
        if links:
            sections.append({heading: [{title: str(site_path((DOCS / path).resolve()))} for title, path in links]})
    return sections


def adapt(page: Path) -> tuple[str, set[Path]]:
    """The text of `page` for the site, and the files that it links to."""
    linked: set[Path] = set()

    def replace(match: re.Match[str]) -> str:
        if match["language"]:
            title = f' title="{match["rest"]}"' if re.fullmatch(r"\w+\.\w+", match["rest"]) else ""
            return f"```{match['language']}{title}\n{match['code']}```"

        path, separator, anchor = match["target"].partition("#")
        target = (page.parent / path).resolve() if path else page
        if target.is_dir():
            return match["text"]
        linked.add(target)
        return f"[{match['text']}]({os.path.relpath(site_path(target), site_path(page).parent)}{separator}{anchor})"

    return _FENCE_OR_LINK.sub(replace, page.read_text(encoding="utf-8")), linked


def copy_sources(directory: Path) -> None:
    """Copy the index, and every file that can be reached from it, to `directory`."""
    waiting = [DOCS / "index.md"]
    seen = {DOCS / "index.md"}
    while waiting:
        file = waiting.pop()
        copy = directory / site_path(file)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            text, linked = adapt(file)
            copy.write_text(text, encoding="utf-8")
            waiting += linked - seen
            seen |= linked
        else:
            shutil.copy(file, copy)
    (directory / "manual.css").write_text(_STYLE, encoding="utf-8")


def build(site: Path) -> None:
    """Write the site into the folder `site`. Raises CalledProcessError if Zensical warns or fails."""
    with tempfile.TemporaryDirectory() as name:
        project = Path(name)
        copy_sources(project / "docs")
        settings = _SETTINGS | {"nav": navigation()}
        (project / "mkdocs.yml").write_text(json.dumps(settings), encoding="utf-8")  # JSON is also YAML
        subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=project, check=True)
        shutil.copytree(project / "site", site, dirs_exist_ok=True)


if __name__ == "__main__":
    destination = Path(sys.argv[1]) if sys.argv[1:] else ROOT / "build" / "manual"
    build(destination)
    print(f"To read it: python -m http.server --bind 127.0.0.1 --directory {destination}")
