"""MkDocs hooks that publish files from outside docs/, so that the same links work in the repository and on the site.

README.md is the home page. Any other file that a page links to becomes a page, and a folder becomes a list of files.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

_FENCE = r"^ *(?P<fence>```+)(?s:.*?)^ *(?P=fence)"
_LINK = re.compile(rf"{_FENCE}|`[^`]*`|(?<=\]\()(?P<target>[^)#:\s]+)(?=[)#\s])", re.MULTILINE)
"""Code is matched too, so that what looks like a link inside it is passed over."""
_TABLE_ROW = re.compile(rf"{_FENCE}|(?P<row>^\|.*)", re.MULTILINE)
_LANGUAGES = {".py": "python", ".sbatch": "bash", ".sh": "bash", ".toml": "toml", ".json": "json", ".yml": "yaml"}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Point the links of all pages at the site's paths, and add the pages that they need."""
    root = Path(config.docs_dir).resolve().parent
    for excluded in [each for each in files if each.inclusion is InclusionLevel.EXCLUDED]:
        files.remove(excluded)  # else a link to it would not fail the build
    pending = [root / "README.md", root / "CONTRIBUTING.md", root / "examples"]
    pending += [root / "docs" / file.src_uri for file in files.documentation_pages()]
    done = set()
    while pending:
        path = pending.pop()
        uri = _site_path(path, root)
        if path in done or not uri.endswith(".md"):
            continue
        done.add(path)
        text, targets = _rewrite_links(path, root)
        pending += targets
        text = _TABLE_ROW.sub(_unescape_bars, text)
        if file := files.get_file_from_path(uri):
            file.content_string = text
        else:
            files.append(File.generated(config, uri, content=text, inclusion=InclusionLevel.NOT_IN_NAV))
    return files


def _site_path(path: Path, root: Path) -> str:
    name = path.relative_to(root).as_posix()
    if name == "README.md":
        return "index.md"
    if name.startswith("docs/"):
        return name.removeprefix("docs/")
    name = name.lstrip(".")  # web servers hide such paths
    return name if path.suffix == ".md" else f"{name}.md"


def _rewrite_links(path: Path, root: Path) -> tuple[str, list[Path]]:
    """Return the page of a file with the site's links, and the files that it links to."""
    targets = []

    def rewrite(match: re.Match[str]) -> str:
        if not match["target"]:
            return match[0]
        target = (path.parent / match["target"]).resolve()
        if not target.exists() or root not in target.parents:
            return f"missing/{target.name}"  # MkDocs reports this, even if the site has a page of the link's name
        targets.append(target)
        return posixpath.relpath(_site_path(target, root), posixpath.dirname(_site_path(path, root)) or ".")

    return _LINK.sub(rewrite, _markdown(path, root)), targets


def _markdown(path: Path, root: Path) -> str:
    if path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    if path.is_dir():
        names = sorted(each.name for each in path.iterdir() if each.suffix in (".md", *_LANGUAGES))
        body = "\n".join(f"- [`{name}`]({path.name}/{name})" for name in names)
    else:
        body = f"`````{_LANGUAGES.get(path.suffix, 'text')}\n{path.read_text(encoding='utf-8').rstrip()}\n`````"
    return f"---\nsearch:\n  boost: 0.3\n---\n\n# {path.relative_to(root)}\n\n{body}\n"


def _unescape_bars(match: re.Match[str]) -> str:
    """GitHub needs a backslash before a bar in a table's code, which Python-Markdown would show."""
    return re.sub(r"`[^`]*`", lambda code: code[0].replace("\\|", "|"), match[0]) if match["row"] else match[0]
