"""Texts that the manual tells users to match in logs and output. Their scripts and alerts rely on each one.

A message may gain words around them. A text is frozen for as long as the manual quotes it.
"""

import ast
import re

import pytest

from tests.docs.documented_commands import CODE_BLOCK
from tests.integration.processes import ROOT

# By the package or module that writes them. As in the manual, ... stands for any words.
FROZEN_TEXTS = {
    "agent": (
        "MAY STILL ANSWER",
        "MAY STILL SERVE",
        "STOP USING",
        "a proxy answers in its place",
        "going on without new images",
        "has NOT been told",
        "idle after withdrawal",
        "is recorded",
        "its uploads are withdrawn",
        "no record of",
        "not reachable",
        "reachable again",
        "shows a certificate that is not to be trusted",
        "waiting for the images",
        "the aggregator has confirmed it",
        "waits for the GPU",
        "withdrawn:",
    ),
    "agent/training/preflight.py": ("FAIL",),
    "agent/transport/upload.py": ("already uploaded", "delivered"),
    "aggregator": (
        "another operator, ..., manages the namespace",
        "ended with a served model",
        "listening on",
        "not served",
        "the base model is retired",
        "the store is full",
        "trying again after a failure",
        "waiting for a cohort",
    ),
    "datavector/data": ("passed with warnings",),
    "datavector/apps/pacs": (
        "TLS with ... failed",
        "did not store the",
        "does not speak plain DICOM",
        "only in transfer syntaxes that cannot be decoded",
    ),
    "datavector/release/graph": ("runs on ...", "CUDAExecutionProvider"),
    "datavector/training": ("computing on the CPU, as ...", "training diverged"),
}
# These are put together at run time, so their parts are above, or a test that provokes the message checks it.
COMPOSED_TEXTS = (
    "has no Ready version",
    "waiting for /store/view.json",
    "FAIL  certificate",
    "runs on CUDAExecutionProvider",
)
OTHER_PROGRAMS_TEXTS = (
    "Insufficient nvidia.com/gpu",
    "Permission denied",
    "STATUS: deployed",
    "didn't match pod affinity rules",
    "helm test",
    "hostPath type check failed",
    'no matches for kind "MergePolicy"',
    'secret "aggregator-tls" not found',
    'secret "north-tls" not found',
    "unbound immediate PersistentVolumeClaims",
    "volume node affinity conflict",
)


def pattern_of(text):
    return ".+".join(map(re.escape, text.split("...")))


def messages_of(package):
    """Return a package's string literals and f-strings, one per line, without its docstrings."""
    messages = []
    for path in ROOT.glob(package if package.endswith(".py") else f"{package}/**/*.py"):
        nodes = [*ast.walk(ast.parse(path.read_bytes()))]
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        messages += [
            ast.unparse(node) for node in {*nodes} - docstrings if isinstance(node, ast.Constant | ast.JoinedStr)
        ]
    return "\n".join(messages)


@pytest.mark.parametrize("package", FROZEN_TEXTS)
def test_messages_keep_the_texts_that_users_match(package):
    messages = messages_of(package)
    assert [text for text in FROZEN_TEXTS[package] if not re.search(pattern_of(text), messages)] == []


def test_every_text_that_the_manual_quotes_is_frozen():
    manual = " ".join(CODE_BLOCK.sub("", page.read_text()) for page in ROOT.glob("docs/*.md"))
    sentences = re.findall(r"(?:log\ssays|logs|prints|Look\sfor)\s(`[^`]+`(?:\s(?:and|or)\s`[^`]+`)*)", manual)
    symptoms = re.findall(r"(?m)^\| (.+?) \|", (ROOT / "docs/troubleshooting.md").read_text())
    quoted = {*re.findall(r"`(.+?)`", " ".join(sentences))}
    quoted |= {text for text in re.findall(r"`(.+?)`", " ".join(symptoms)) if " " in text}  # single words are names
    assert {"MAY STILL SERVE", "training diverged"} <= quoted
    assert quoted.difference(*FROZEN_TEXTS.values(), COMPOSED_TEXTS, OTHER_PROGRAMS_TEXTS) == set()


def test_every_frozen_text_is_quoted_by_the_manual():
    manual = "\n".join(page.read_text() for page in ROOT.glob("docs/*.md"))
    code = "\n".join([*CODE_BLOCK.findall(manual), *re.findall(r"`(.+?)`", CODE_BLOCK.sub("", manual))])
    texts = set(COMPOSED_TEXTS).union(*FROZEN_TEXTS.values(), OTHER_PROGRAMS_TEXTS)
    assert {text for text in texts if not re.search(pattern_of(text), code)} == set()
