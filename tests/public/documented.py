"""Reduce the description of a tree to the names that its manual shows to users.

A Python member must be in its class's part of the Python reference, and a command or flag in `--help`. Any other name must be written as
code on a page for users. Settings, metrics, the chart's values and Django's options have complete references of their own, and every user
of the outbox has its table, so these are kept whole.
"""

import re
from itertools import chain
from pathlib import Path

from tests.harness.pages import all_blocks_of, blocks_of
from tests.public.compare import MEMBER, PARAMETER

ROOT = Path(__file__).resolve().parents[2]
# Their examples need set-ups that only their own tests have.
WITH_OWN_RUNNER = ("bullmq", "crontab", "typescript")
# The reference describes the methods of each of these classes under another one.
SAME_METHODS = {"Client": "AsyncClient", "SyncTestNode": "TestNode", "BlockingFanOut": "FanOut"}
TYPESCRIPT_PAGES = ("typescript", "bullmq")
FOLDERS = ("start", "guides", "switch", "operate", "reference")


def user_pages():
    by_folder = [sorted(ROOT.glob(f"docs/{name}/*.md")) for name in (".", *FOLDERS)]
    assert all(by_folder), "a folder of the manual has moved"
    return [ROOT / "README.md", *chain(*by_folder)]


def describe_guides():
    """List the pages whose examples `tests/e2e/test_last_release.py` can run."""
    pages = [page for page in user_pages() if page.stem not in WITH_OWN_RUNNER and any(blocks_of(page))]
    return {page.relative_to(ROOT).as_posix(): "" for page in pages}


def code_in(text):
    return "\n".join(block or span for block, span in re.findall(r"(?s)```(.*?)```|`([^`]+)`", text))


def words_in(code):
    return set(re.findall(r"\w+", code)) | set(re.findall(r"[\w-]+", code))


def documented(surface, hidden):
    """Return the documented part of what `describe` returns. `hidden` has the commands, and pairs of command and flag, not in `--help`."""
    code = "\n".join(code_in(page.read_text(encoding="utf-8")) for page in user_pages())
    words = words_in(code)

    def shown(names):
        return " ".join(name for name in names.split() if words.issuperset(name.split(".")))

    def fields(entries):
        """Keep required fields too, or they would later look newly required."""
        return {
            name: field
            for name, field in entries.items()
            if name.split()[-1] in words or "!" in field or re.fullmatch(r"request|\d+", name)
        }

    def parameters(command):
        found = map(PARAMETER.fullmatch, surface["commands"][command].split())
        return [each[0] for each in found if (command, each["name"]) not in hidden]

    listed = [name for name in surface["commands"] if not any(f"{name} ".startswith(f"{each} ") for each in hidden)]
    return surface | {
        **documented_python(surface, code),
        "commands": {name: " ".join(parameters(name)) for name in listed},
        "json": {line: shown(keys) for line, keys in surface["json"].items()},
        "routes": {
            name: fields(route) for name, route in surface["routes"].items() if words.issuperset(words_in(re.sub("{.*?}", "", name)))
        },
        "models": {name: fields(model) for name, model in surface["models"].items()},
    }


def documented_python(surface, code):
    reference = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    parts = {}
    for title, text in re.findall(r"(?ms)^### `([\w.]+)`(.*?)(?=^###? |\Z)", reference):
        parts[title] = parts.get(title, "") + text
    words, types = words_in(code), {}

    def reference_of(name):
        """Return the text about a class. `Jobs` and `BlockingJobs` are both under `client.jobs`."""
        resource = "client." + re.sub(r"(?<=.)([A-Z])", r"_\1", name.removeprefix("Blocking")).lower()
        return parts.get(name, "") + parts.get(resource, "")

    def with_bases(name):
        text = reference_of(name)
        return text + "".join(map(with_bases, re.findall(r"(?:Subclass of `|class \w+\()(\w+)[`)]", text)))

    def is_resource(type_name):
        return reference_of(name := type_name.rpartition(".")[2]) != parts.get(name, "")

    def members_of(name):
        text = with_bases(name) + parts.get(SAME_METHODS.get(name), "")
        if not text:
            return words  # The manual shows such a class only in use.
        found = set(re.findall(r"(?m)^#### `.*\.(\w+)`", text)) | words_in(code_in(re.sub(r"(?ms)^#### .*?(?=^#### |^### |\Z)", "", text)))
        return found | {title.removeprefix("client.") for title in parts if title.startswith("client.") and name.endswith("Client")}

    def member(entry, shown):
        """Drop the optional keywords that are not shown, and add the types that the member leads to."""
        found = MEMBER.fullmatch(entry)
        if is_resource(found["held"] or ""):
            found = MEMBER.fullmatch(entry := f": {found['held']}")  # The manual does not show a call of a resource itself.
        for name in f"{found['returned'] or ''} {found['held'] or ''}".split():
            if name not in types:
                types[name] = {}  # A type may refer to itself.
                short = name.rpartition(".")[2]
                names, keywords = members_of(short), keywords_of(short, parts.get(SAME_METHODS.get(short), ""))
                types[name] = {
                    key: value if key == "(bases)" else member(value, keywords)
                    for key, value in surface["types"][name].items()
                    if key in names or (key.startswith(("(", "__")) and not is_resource(name)) or value.startswith(" = ")
                }
        head, star, keywords = entry.partition("* ")
        return head + star + re.sub(r"(\w+)= ?", lambda keyword: keyword[0] if keyword[1] in shown else "", keywords)

    def keywords_of(name, also=""):
        """Return the words in the text about a name, and about the sets of options that it refers to."""
        text = with_bases(name) + also
        options = "".join(map(with_bases, set(re.findall(r"\w+Options", text))))
        return words_in(code_in(text + options)) if text else words

    short_names = {name: name.rpartition(".")[2] for name in surface["names"]}
    names = {
        name: member(surface["names"][name], keywords_of(short))
        for name, short in short_names.items()
        if (name in code if name.startswith("worker.") and name.count(".") > 1 else short in words) or is_imported(name, code)
    }
    return {"names": names, "types": dict(sorted(types.items()))}


def is_imported(name, code):
    module, _, short = name.rpartition(".")
    return re.search(rf"from wheelsched\.{re.escape(module)} import .*\b{short}\b", code) is not None


def documented_typescript(entries):
    """Write a member of a type that the manual does not name, such as an option, as `*.member`."""
    code = "\n".join(code_in(page.read_text(encoding="utf-8")) for page in user_pages() if page.stem in TYPESCRIPT_PAGES)
    code += "\n".join(block.text for page in user_pages() for block in all_blocks_of(page) if block.language in ("ts", "js", "typescript"))
    words, found = words_in(code), {}
    # The `api` namespace has the models of the HTTP reference.
    models = re.findall(r"(?m)^#### `(\w+)`", (ROOT / "docs/reference/http.md").read_text(encoding="utf-8"))
    for name, entry in entries.items():
        owner, _, short = name.rpartition(".")
        if short not in words and short != "constructor" and not (owner == "api" and short in models):
            continue
        if owner in ("", "api") or owner in words or f"client.{owner[0].lower()}{owner[1:]}." in code:
            found[name] = entry
        else:
            found[f"*.{short}"] = ""
    return dict(sorted(found.items()))
