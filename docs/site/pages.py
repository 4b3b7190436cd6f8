"""Collect the Markdown pages and the generated reference in one directory for Sphinx.

    python docs/site/pages.py DIRECTORY

Links in the pages are relative to the repository. `SITE_PATHS` maps each page to its path in the site, and links are
rewritten to match.
"""

import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import code_reference
import user_reference

ROOT = Path(__file__).resolve().parents[2]
SITE_PATHS = {
    "*.md": "{name}.md",
    "docs/index.md": "index.md",
    "docs/*/*.md": "{name}.md",  # A page keeps its address when it moves to another part.
    "components/*/README.md": "protocols/{directory}.md",
    "plugins/builtin/README.md": "protocols/builtin-plugins.md",
    "plugins/builtin/*/README.md": "protocols/{directory}.md",
    "examples/*/README.md": "examples/{directory}.md",
    "examples/*.py": "examples/{name}.md",
}
LINK = re.compile(r"\[([^\]]+)\]\((?![a-z]+:|#)([^)#\s]+)(#[^)\s]+)?\)")


def main(directory: Path) -> None:
    """Recreate the directory and write all pages to it."""
    shutil.rmtree(directory, ignore_errors=True)
    for site_path, text in pages():
        path = directory / site_path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    for image in ROOT.glob("docs/images/*"):
        shutil.copy(image, directory)


def pages() -> Iterator[tuple[str, str]]:
    """Yield the path of each page in the site, and its text."""
    site_paths = {
        file.relative_to(ROOT).as_posix(): template.format(name=file.stem, directory=file.parent.name)
        for pattern, template in SITE_PATHS.items()
        for file in sorted(ROOT.glob(pattern))
    }
    assert len(set(site_paths.values())) == len(site_paths), "two pages have the same name"
    for source, site_path in site_paths.items():
        text = (ROOT / source).read_text(encoding="utf-8")
        text = program_page(source, text) if source.endswith(".py") else rewrite_links(text, source, site_paths)
        component = Path(source).parent
        if component.parent.name == "components" and (found := list((ROOT / component).glob("**/messages.py"))):
            messages = min(found, key=lambda path: len(path.parts))
            module = ".".join(messages.relative_to(ROOT).with_suffix("").parts)
            text += "\n" + code_reference.messages(f"covey.{module}")
        yield site_path, text
    yield "protocols/wire.md", code_reference.wire()
    for name, text in (*user_reference.pages(), *code_reference.pages()):
        yield f"reference/{name}.md", text


def program_page(source: str, text: str) -> str:
    """Return the page of a program."""
    return f"# {Path(source).name}\n\n```python\n{text}```\n"


def rewrite_links(text: str, source: str, site_paths: dict[str, str]) -> str:
    """Rewrite links to their site paths. A link to a file outside the site becomes plain text."""

    def rewrite(match: re.Match[str]) -> str:
        label, target, heading = match.groups()
        path = os.path.normpath(Path(source).parent / target)
        if path.endswith((".png", ".svg")):
            return f"[{label}](/{Path(path).name})"
        site_path = site_paths.get(path) or site_paths.get(f"{path}/README.md")
        if site_path is None:
            assert (ROOT / path).exists(), f"{source} links to {target}, which does not exist"
            return label
        return f"[{label}]({os.path.relpath(site_path, Path(site_paths[source]).parent)}{heading or ''})"

    return LINK.sub(rewrite, text)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
