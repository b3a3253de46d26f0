"""The web console's static files. The console is an ordinary client of the HTTP API, with no extra privileges (docs/operate/monitoring.md).

The browser gets the files in `assets/` as they are, with no build step. Read `app.js` first (layout and router), then `api.js` (requests
and polling), `parts.js`, and any of `pages/`. `tests/release/vendor_web.py` writes `vendor/`.

- A request's path never reaches the file system: `files()` is a table that is loaded once.
- Job content is untrusted. It is only ever inserted as text and never used as a link target. The Content Security Policy below is a
  second line of defence. A rendering hook in `parts.js` escapes control and bidirectional characters in all text.
- Every change is an action (`draft.js`), which `dialogs.js` shows and `changes.js` sends. `tests/e2e/test_browser_actions.py` finds each
  action by itself, and loses its responses.
- Payloads are never parsed, because a browser would round a number such as 9007199254740993.

The assets are ES modules on Preact and htm, and load nothing from other hosts. Restart the node to see an edit. Format them with `npx
prettier --print-width 140 --embedded-language-formatting off`, except for `vendor/` and the style sheet.

`pytest tests/e2e/test_browser*.py` drives the console and checks every page with axe-core. It uses the Chromium on
`PATH` or in `WHEELSCHED_CHROMIUM`, and is skipped without one. `python -m docs.draw_console` retakes the screenshot in the manual. Given
a folder, it saves every page there: empty and full, light and dark, wide and narrow.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final

ASSETS: Final = Path(__file__).with_name("assets")
HEADERS: Final = (
    b"Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n",
    b"Referrer-Policy: no-referrer\r\n",
)
_TYPES: Final = {".html": b"text/html; charset=utf-8", ".css": b"text/css; charset=utf-8", ".js": b"text/javascript; charset=utf-8"}


@dataclass(frozen=True, slots=True)
class ConsoleAsset:
    """One static file of the console, held in memory."""

    body: bytes
    content_type: bytes
    etag: str


@cache
def files() -> dict[str, ConsoleAsset]:
    """Return the console's files, keyed by their path below `/ui`."""
    table = {}
    for path in ASSETS.rglob("*"):
        if path.suffix in _TYPES:
            body = path.read_bytes()
            table[f"/{path.relative_to(ASSETS).as_posix()}"] = ConsoleAsset(body, _TYPES[path.suffix], f'"{sha256(body).hexdigest()[:20]}"')
    return table | {"/": table["/index.html"]}
