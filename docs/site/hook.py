"""MkDocs hook: add the pages that are outside docs/, and make links written for a Git host work on the site."""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[2]
SITE_PATHS = {  # by path in the repository
    "README.md": "index.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "security-policy.md",
    "bench/README.md": "bench.md",
    "tests/released/README.md": "released.md",
    "charts/agent/README.md": "charts/agent.md",
    "charts/aggregator/README.md": "charts/aggregator.md",
    "charts/crds/README.md": "charts/crds.md",
}
REPOSITORY_PATHS = {site_path: path for path, site_path in SITE_PATHS.items()}
CODE_BLOCK_OR_LINK = re.compile(
    r"^```.*?^```|\[(?P<text>[^\[\]]*)\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)]*)?\)", re.DOTALL | re.MULTILINE
)


def on_config(config: MkDocsConfig) -> None:
    """Derive anchors from headings as Git hosts do."""
    config.mdx_configs["toc"]["slugify"] = _slugify


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the pages that are outside docs/."""
    for path, site_path in SITE_PATHS.items():
        files.append(File.generated(config, site_path, abs_src_path=str(ROOT / path)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point relative links at the site's pages. A link to a file that the site lacks, such as LICENSE, becomes text."""
    site_path = page.file.src_uri
    folder = posixpath.dirname(REPOSITORY_PATHS.get(site_path, f"docs/{site_path}"))

    def rewrite(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = posixpath.normpath(posixpath.join(folder, match["path"]))
        if target not in SITE_PATHS and not target.startswith("docs/"):
            return match["text"] if (ROOT / target).exists() else match[0]  # MkDocs reports the broken link
        site_target = SITE_PATHS.get(target, target.removeprefix("docs/"))
        relative = posixpath.relpath(site_target, posixpath.dirname(site_path) or ".")
        return f"[{match['text']}]({relative}{match['anchor'] or ''})"

    return CODE_BLOCK_OR_LINK.sub(rewrite, markdown)


def _slugify(heading: str, separator: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)
