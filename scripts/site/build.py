"""Builds the site with mdBook, and checks its links. scripts/build-site runs this.

Usage: build.py MDBOOK OUTPUT_DIRECTORY
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import unquote

from pages import CODE_OR_LINK, collect, linked_path, links

INDEX = Path("docs/README.md")
ALERTS = Path("deploy/prometheus/rules.yml")
IMAGE_SUFFIXES = {".png", ".svg"}


def is_source(path: Path) -> bool:
    return path.suffix != ".md" and path.suffix not in IMAGE_SUFFIXES


def source_page(path: Path) -> Path:
    """Names the page that shows a source file or directory, which a browser would not display."""
    # GitHub Pages does not publish .github.
    return Path("source", f"{str(path).lstrip('.')}.md")


def tracked_files(directory: Path) -> list[Path]:
    listing = subprocess.check_output(["git", "ls-files", "--", directory], text=True)
    return [Path(line) for line in listing.splitlines()]


def render_page(page: Path) -> str:
    """Returns the page with its links to source files replaced by links to their pages."""

    def replace(match: re.Match[str]) -> str:
        path = linked_path(page, match)
        if path and path.exists() and is_source(path):
            return match["opening"] + os.path.relpath(source_page(path), page.parent)
        return match[0]

    return CODE_OR_LINK.sub(replace, page.read_text("utf-8"))


def render_source(path: Path) -> str:
    if path.is_file():
        language = path.suffix.lstrip(".") or "text"
        return f"# `{path}`\n\n`````{language}\n{path.read_text('utf-8')}`````\n"
    lines = [f"# `{path}`", ""]
    for file in filter(is_source, tracked_files(path)):
        target = os.path.relpath(source_page(file), source_page(path).parent)
        lines.append(f"- [`{file.relative_to(path)}`]({target})")
    return "\n".join(lines)


def render_navigation(pages: list[Path], sources: list[Path]) -> str:
    """Returns SUMMARY.md, which follows the sections of the index. mdBook builds only its pages."""
    lines = ["[Overview](README.md)", f"[All pages]({INDEX})"]
    unlisted = {*pages, *sources} - {Path("README.md"), INDEX}

    def add(page: Path, indent: str = "") -> None:
        if page not in unlisted:
            return
        unlisted.remove(page)
        if is_source(page):
            lines.append(f"{indent}- [`{page}`]({source_page(page)})")
            return
        text = page.read_text("utf-8")
        title = text.partition("\n")[0].removeprefix("# ")
        lines.append(f"{indent}- [{title}]({page})")
        if page.name == "README.md":
            for linked in links(page, text):
                if linked.parent == page.parent:
                    add(linked, indent + "  ")

    for section in INDEX.read_text("utf-8").split("\n## ")[1:]:
        heading, _, body = section.partition("\n")
        lines.append(f"# {heading}")
        for page in links(INDEX, body):
            add(page)

    lines.append("# Repository")
    for title, paths in [("Other pages", pages), ("Source files", sources)]:
        lines.append(f"- [{title}]()")
        for path in paths:
            add(path, "  ")
    return "\n".join(lines)


def render_redirects(pages: list[Path]) -> str:
    """Makes a page's repository path, which alerts and hints use, an address on the site too."""
    lines = [f'"/{page}/index.html" = "../{page.stem}.html"' for page in pages]
    return "\n".join(["", "[output.html.redirect]", *lines])


def write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def prepare_book(book: Path) -> None:
    paths = collect()
    paths += [file for path in paths if path.is_dir() for file in tracked_files(path)]
    pages = sorted({path for path in paths if path.suffix == ".md"})
    sources = sorted({path for path in paths if is_source(path)})

    shutil.copytree("scripts/site", book)
    with open(book / "book.toml", "a") as settings:
        settings.write(render_redirects(pages))
    write(book / "src/SUMMARY.md", render_navigation(pages, sources).encode())
    for page in pages:
        write(book / "src" / page, render_page(page).encode())
    for path in sources:
        write(book / "src" / source_page(path), render_source(path).encode())
    for path in paths:
        if path.suffix in IMAGE_SUFFIXES:
            write(book / "src" / path, path.read_bytes())


def broken_links(site: Path) -> list[str]:
    """Checks the links and images of the built pages, and the alerts' links to runbooks."""
    texts = {file: file.read_text("utf-8") for file in sorted(site.rglob("*.html"))}

    def resolves(directory: Path, link: str) -> bool:
        path, _, anchor = unquote(link).partition("#")
        file = Path(os.path.normpath(directory / path))
        if anchor:
            return f' id="{anchor}"' in texts.get(file, "")
        return file.is_file() and file.is_relative_to(site)

    broken = []
    for file, text in texts.items():
        content = text.partition("<main>")[2].partition("</main>")[0]
        for link in map(
            html.unescape, re.findall(r'<(?:a|img) [^>]*?(?:href|src)="([^":]+)"', content)
        ):
            if not resolves(file.parent, file.name + link if link.startswith("#") else link):
                broken.append(f"{file.relative_to(site)}: {link}")
        # A link such as [text][label] stays text if its label is not defined.
        prose = re.sub(r"(?s)<code.*?</code>", "", content)
        for label in re.findall(r"\](\[[^]]+\])", prose):
            broken.append(f"{file.relative_to(site)}: {label}")
    for link in re.findall(r"runbook_url: (\S+)", ALERTS.read_text("utf-8")):
        redirect = f"{link.partition('#')[0]}/index.html"
        if not resolves(site, redirect) or not resolves(site, link.replace(".md", ".html")):
            broken.append(f"{ALERTS}: {link}")
    return broken


def main() -> None:
    mdbook, site = sys.argv[1], Path(sys.argv[2]).resolve()
    with tempfile.TemporaryDirectory() as work:
        book = Path(work, "book")
        prepare_book(book)
        subprocess.run([mdbook, "build", book, "--dest-dir", site], check=True)
    if broken := broken_links(site):
        sys.exit("\n".join(f"error: broken link in {link}" for link in broken))
    print(f"built {site / 'index.html'}")


if __name__ == "__main__":
    main()
