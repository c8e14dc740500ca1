"""MkDocs hooks that let the site use the Markdown files exactly as a repository viewer shows them."""

import posixpath
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

_SECTIONS: Final = {
    **{name: name.title() for name in ("concepts", "guides", "runbooks", "reference", "results", "internals")},
    "development": "Development",
    "adr": "Decision records",
}
_TOP_LEVEL: Final = {
    "README.md": "project/overview.md",
    "CHANGELOG.md": "project/changelog.md",
    "CONTRIBUTING.md": "project/contributing.md",
    "SECURITY.md": "project/security.md",
    "LICENSE": "project/license.txt",
}
_ORIGINS: Final = {page: name for name, page in _TOP_LEVEL.items()}
_RELATIVE_LINK: Final = re.compile(r"(?<=\]\()[^\s:#)]+(?=[#)])")


def _pages(config: MkDocsConfig, section: str) -> list[str]:
    return sorted(f"{section}/{path.name}" for path in Path(config.docs_dir, section).glob("*.md"))


def on_config(config: MkDocsConfig) -> None:
    """List every page in the navigation, and derive anchors as repository viewers do."""
    sections = [{title: _pages(config, name)} for name, title in _SECTIONS.items()]
    project = [page for page in _ORIGINS if page.endswith(".md")]
    config["nav"] = ["README.md", "quickstart.md", *sections, {"Project": project}]
    config.mdx_configs["toc"]["slugify"] = lambda text, _: re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the files at the top of the repository."""
    for name, page in _TOP_LEVEL.items():
        files.append(File.generated(config, page, abs_src_path=str(Path(config.docs_dir).with_name(name))))


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, **_: object) -> str:
    """Convert the links from and to those files. A link to a section's directory leads to its first page."""
    uri = page.file.src_uri
    origin = posixpath.dirname(_ORIGINS.get(uri, f"docs/{uri}"))

    def convert(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(origin, link[0]))
        target = _TOP_LEVEL.get(path) or posixpath.relpath(path, "docs")
        return posixpath.relpath(
            _pages(config, target)[0] if target in _SECTIONS else target, posixpath.dirname(uri) or "."
        )

    return _RELATIVE_LINK.sub(convert, markdown)
