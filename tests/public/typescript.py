"""Describe the TypeScript SDK's public API, from the declarations that its compiler emits.

Each exported name and each member has an entry. An entry lists `optional`, the number of parameters as `takes:N` for every
N that a call may pass, and the type names and literals of its declaration.
"""

import re
import subprocess
import tempfile
from pathlib import Path

SDK = Path(__file__).resolve().parents[2] / "sdk/typescript"
COMPILER = SDK / "node_modules/.bin/tsc"
DECLARATION = re.compile(r"^export (?:declare )?(class|interface|type|function|const) (\w+)(.*?)(?=^export |^import |\Z)", re.M | re.S)
MEMBER = re.compile(r"^    (?:readonly |static |get )*(\w+)(\??)(.*?)(?=^    \w|^\})", re.M | re.S)
BASE = re.compile(r"extends (?:(?:Readonly|Partial)<)?(?:(Pick|Omit)<)?(?:api\.)?(\w+)(?:, ([^>]*)>)?")


def describe_typescript():
    with tempfile.TemporaryDirectory() as folder:
        command = [COMPILER, "--emitDeclarationOnly", "--removeComments", "--outDir", folder]
        subprocess.run(command, cwd=SDK, check=True, capture_output=True)
        files = {path.relative_to(folder).as_posix().removesuffix(".d.ts"): path.read_text() for path in Path(folder).rglob("*.d.ts")}
    return dict(sorted(describe_declarations(files)))


def describe_declarations(files):
    """Yield the entries for what `index` exports. `files` maps the name of each module to its declarations."""
    declared = {module: {name: (kind, text) for kind, name, text in DECLARATION.findall(source)} for module, source in files.items()}
    for what, module in re.findall(r'^export (?:type )?(.*) from "\./(.*)\.js";', files["index"], re.M):
        names = declared[module] if what.startswith("*") else re.findall(r"(\w+)(?:,| })", what)
        prefix = what.removeprefix("* as ") + "." if what.startswith("* as ") else ""
        for name in names:
            kind, text = declared[module][name]
            if kind in ("class", "interface"):
                yield prefix + name, " ".join([kind, *(base for _, base, _ in bases(text) if kind == "class")])
                yield from ((f"{prefix}{name}.{member}", entry) for member, entry in members(text, (module, name), declared).items())
            else:
                yield prefix + name, entry_of(text)


def bases(text):
    return BASE.findall(text.partition("\n")[0])


def members(text, own, declared):
    """Return the entries of a class or interface by member, including those that it inherits from the SDK's other types."""
    found = {}
    for selection, base, listed in bases(text):
        for module in [module for module in declared if base in declared[module] and (module, base) != own][-1:]:
            inherited = members(declared[module][base][1], (module, base), declared)
            found |= {name: entry for name, entry in inherited.items() if not selection or (f'"{name}"' in listed) == (selection == "Pick")}
    for name, mark, rest in MEMBER.findall(text):
        if not (name == "constructor" and "Transport" in rest):  # only the client builds its resources
            found[name] = ("optional " if mark else "") + entry_of(rest)
    return found


def entry_of(text):
    words = set(re.findall(r'"[^" ]*"|\b(?:string|number|boolean|null|Date|Buffer|Promise|AsyncGenerator)\b', text))
    words |= {f".{name}" for name in re.findall(r"^ {8}(\w+)\??:", text, re.M)}  # the fields of an inline type of options
    flat = text.replace("=>", "")
    while (shorter := re.sub(r"<[^<>]*>|\{[^{}]*\}|\[[^\[\]]*\]|(?<=: )\([^()]*\)", "", flat)) != flat:
        flat = shorter
    if call := re.match(r"\((.*?)\)", flat, re.S):
        parameters = [parameter for parameter in call[1].split(",") if parameter.strip()]
        required = sum("?" not in parameter for parameter in parameters)
        words |= {f"takes:{count}" for count in range(required, len(parameters) + 1)}
    return " ".join(sorted(words))
