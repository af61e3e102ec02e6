"""Reads the text of a rendered page, and checks its layout in a browser."""

import re
from html import unescape


def text_of(page: str) -> str:
    """Return the text of an HTML page, without its markup."""
    return " ".join(unescape(re.sub(r"<(style|script)>.*?</\1>|<[^>]+>", " ", page, flags=re.DOTALL)).split())


XSS_PAYLOAD = "<script>alert('1')</script>\"&<img src=x onerror=alert(2)>"
# The lowest contrast between any text and its background (WCAG 2.2, success criterion 1.4.3), and that text.
CONTRAST = """
(() => {
  const rgba = text => (text.match(/[\\d.]+/g) || []).map(Number);
  const over = (top, below) => [0, 1, 2].map(i => top[i] * (top[3] ?? 1) + below[i] * (1 - (top[3] ?? 1)));
  const behind = e => {
    if (!e) return [255, 255, 255];
    const colour = rgba(getComputedStyle(e).backgroundColor);
    return (colour[3] ?? 1) === 1 ? colour : over(colour, behind(e.parentElement));
  };
  const light = c => c.map(v => v / 255).map(v => v <= .04045 ? v / 12.92 : ((v + .055) / 1.055) ** 2.4)
    .reduce((sum, v, i) => sum + v * [.2126, .7152, .0722][i], 0);
  const found = [];
  const walk = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walk.nextNode()) {
    const e = walk.currentNode.parentElement, style = getComputedStyle(e);
    if (!walk.currentNode.data.trim() || !e.checkVisibility() || ['title', 'desc'].includes(e.localName)) continue;
    const ground = behind(e), ink = over(rgba(e.closest('svg') ? style.fill : style.color), ground);
    const [low, high] = [light(ground), light(ink)].sort((a, b) => a - b);
    found.push([(high + .05) / (low + .05), walk.currentNode.data]);
  }
  return found.sort((a, b) => a[0] - b[0])[0];
})()
"""
UNFOLD = "document.querySelectorAll('details').forEach(e => { e.open = true });"
# The labels of the tables that overflow their container.
CLIPPED_TABLES = f"""
{UNFOLD}
[...document.querySelectorAll('.wide')].filter(e => e.scrollWidth > e.clientWidth).map(e => e.ariaLabel)
"""
