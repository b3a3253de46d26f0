"""Parse YAML that people write into JSON values.

PyYAML provides the syntax only. Its own loaders follow YAML 1.1, in which `01234` is 668, `NO` is false and `12:30` is 750, and they
drop the first of two equal keys. Here the caller chooses the rules for unquoted scalars, and keys are always strings.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import yaml

from wheelsched.core import exact_json
from wheelsched.core.json_documents import LineTrackingDict, reject_repeated_keys
from wheelsched.core.text_files import MIB, STRAY_BYTE, TextFileReadError, check_encoding, normalise

DEPTH_MAX: Final = 200
ALIASED_VALUES_MAX: Final = 1_000_000

ScalarRules = Callable[[str], Any]
"""Return the value of an unquoted scalar."""
TagReader = Callable[[str, Any], Any]
"""Return the value of a node with a custom tag, given the tag (such as `!Ref`) and its content. A scalar's content is a string."""

_STANDARD: Final = "tag:yaml.org,2002:"
_JSON_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
_GO_INTEGER: Final = re.compile(r"[+-]?(?:0[xX][0-9a-fA-F]{1,16}|0[bB][01]{1,64}|0[oO]?[0-7]{1,22}|[1-9][0-9]{0,19}|0)")
_GO_FLOAT: Final = re.compile(r"[+-]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][+-]?[0-9]{1,2})?")
_NEEDS_QUOTES: Final = re.compile(r"(?::|^\s*-)\s+[@*%`]")


def _spellings(*words: str) -> list[str]:
    return [spelling for word in words for spelling in (word, word.title(), word.upper())]


_WORDS: Final[dict[str, bool | None]] = {
    **dict.fromkeys(_spellings("", "~", "null")),
    **dict.fromkeys(_spellings("true"), True),
    **dict.fromkeys(_spellings("false"), False),
}
_OLD_WORDS: Final = _WORDS | dict.fromkeys(_spellings("yes", "on"), True) | dict.fromkeys(_spellings("no", "off"), False)


def json_scalar(text: str) -> Any:
    """Convert an unquoted YAML scalar by JSON's rules: to null, true, false or a number with all its digits, or else to a string."""
    if text in _WORDS:
        return _WORDS[text]
    return exact_json.read(text) if _JSON_NUMBER.fullmatch(text) else text


def kubernetes_scalar(text: str) -> Any:
    """Read a scalar as Kubernetes does: `yes` is true and `010` is 8, but `12:30`, `=` and dates are strings."""
    if text in _OLD_WORDS:
        return _OLD_WORDS[text]
    digits = text if text.startswith("_") else text.replace("_", "")
    if _GO_INTEGER.fullmatch(digits):
        return int(digits, 8 if re.fullmatch(r"[+-]?0[0-7]+", digits) else 0)
    return float(digits) if _GO_FLOAT.fullmatch(digits) else text


def load_yaml(
    text: str, *, scalars: ScalarRules = json_scalar, tags: TagReader | None = None, allow_repeats: bool = False
) -> list[tuple[int, Any]]:
    """Return (line number, value) for each YAML document. An empty document is None, and objects are `LineTrackingDict`s with line numbers.

    `scalars` converts unquoted scalars, and `tags` converts values with a custom tag. Raise `TextFileReadError` for invalid YAML, for a
    custom tag that `tags` does not read, and for a repeated key unless `allow_repeats` is set (`repeated_keys` then finds them).
    """
    documents = []
    for node in compose(text):
        value = _YamlToJsonConverter(scalars, tags).build(node)
        if not allow_repeats:
            reject_repeated_keys(value, line_of(node))
        documents.append((line_of(node), value))
    return documents


def line_of(node: yaml.Node | yaml.Event) -> int:
    assert node.start_mark is not None
    return int(node.start_mark.line) + 1


def is_null(node: yaml.Node) -> bool:
    return isinstance(node, yaml.ScalarNode) and not node.style and not node.tag and _WORDS.get(node.value, False) is None


def compose(text: str, *, on_event: Callable[[yaml.Event], None] | None = None) -> list[yaml.Node]:
    """Parse YAML into a tree of nodes per document, and return the roots.

    A node's `tag` is empty unless the text gives one. `on_event` is called with every parser event.
    """
    composer = _YamlNodeComposer()
    for event in _parse(normalise(text)):
        if on_event is not None:
            on_event(event)
        composer.feed(event)
    return composer.roots


def _parse(text: str) -> list[yaml.Event]:
    # A byte that is not UTF-8 matters only in a value, but the parser would reject it in a comment too.
    readable = STRAY_BYTE.sub("\ufffd", text)
    try:
        try:
            events = _events(readable, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
        except (yaml.YAMLError, UnicodeError):
            if len(text) > MIB:
                raise
            # The slow parser accepts a little more, such as escaped surrogates, and its errors are more specific.
            events = _events(readable, yaml.SafeLoader)
    except TextFileReadError:
        raise
    except (yaml.YAMLError, ValueError, OverflowError) as error:
        raise _syntax_error(error, readable) from None
    if readable != text:
        lines = text.split("\n")
        for event in events:
            if isinstance(event, yaml.ScalarEvent) and "\ufffd" in event.value and event.end_mark is not None:
                check_encoding("\n".join(lines[line_of(event) - 1 : event.end_mark.line + 1]), line=line_of(event))
    return events


def _events(text: str, loader: Any) -> list[yaml.Event]:
    events, depth = [], 0
    for event in yaml.parse(text, Loader=loader):
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        if depth > DEPTH_MAX:
            raise _too_deep(event)
        events.append(event)
    return events


def _too_deep(event: yaml.Event) -> TextFileReadError:
    return TextFileReadError(f"the YAML is nested too deeply (more than {DEPTH_MAX} levels)", line=line_of(event))


def _syntax_error(error: Exception, text: str) -> TextFileReadError:
    if isinstance(error, yaml.MarkedYAMLError) and (mark := error.problem_mark or error.context_mark):
        line = "".join(text.split("\n")[mark.line : mark.line + 1])
        remedy = "quote values that begin with @ or *, or with % or `" if _NEEDS_QUOTES.search(line) else "correct the file"
        remedy = "indent with spaces, not tabs" if re.match(" *\t", line) else remedy
        what = ", ".join(part for part in (error.context, error.problem) if part)
        return TextFileReadError(f"not YAML ({what})", remedy, line=mark.line + 1, column=mark.column + 1)
    if found := yaml.reader.Reader.NON_PRINTABLE.search(text):
        what = f"not YAML (it contains the character U+{ord(found[0]):04X})"
        return TextFileReadError(what, "remove that character", line=text.count("\n", 0, found.start()) + 1)
    escape = re.search(r"\\U(?!000|0010)", text)
    return TextFileReadError(f"not YAML ({error})", "correct the file", line=text.count("\n", 0, escape.start() if escape else 0) + 1)


@dataclass(slots=True)
class _SizedYamlNode:
    """A YAML node, with the number of nodes and the nesting depth that it would have if all aliases in it were expanded."""

    node: yaml.Node
    anchor: str | None
    size: int = 1
    height: int = 0


class _YamlNodeComposer:
    """Builds YAML nodes from parser events, and limits how far aliases may expand. PyYAML's composer has no limit, and allows cycles."""

    def __init__(self) -> None:
        self.roots: list[yaml.Node] = []
        self._open: list[_SizedYamlNode] = []
        self._anchors: dict[str, _SizedYamlNode] = {}
        self._aliased = 0

    def feed(self, event: Any) -> None:
        if isinstance(event, yaml.DocumentStartEvent):
            self._anchors.clear()
        elif isinstance(event, yaml.ScalarEvent):
            node = yaml.ScalarNode(event.tag or "", event.value, event.start_mark, event.end_mark, event.style or None)  # type: ignore[arg-type]
            self._attach(_SizedYamlNode(node, event.anchor))
        elif isinstance(event, yaml.CollectionStartEvent):
            kind: Any = yaml.MappingNode if isinstance(event, yaml.MappingStartEvent) else yaml.SequenceNode
            self._open.append(_SizedYamlNode(kind(event.tag or "", [], event.start_mark, event.end_mark), event.anchor))
        elif isinstance(event, yaml.CollectionEndEvent):
            done = self._open.pop()
            if isinstance(done.node, yaml.MappingNode):
                done.node.value = list(zip(done.node.value[::2], done.node.value[1::2], strict=True))
            self._attach(done)
        elif isinstance(event, yaml.AliasEvent):
            self._attach(self._resolve(event))

    def _resolve(self, event: yaml.AliasEvent) -> _SizedYamlNode:
        found = self._anchors.get(event.anchor or "")
        if found is None:
            what = f"not YAML (the alias *{event.anchor} has no complete anchor before it)"
            raise TextFileReadError(what, "quote values that begin with *", line=line_of(event))
        self._aliased += found.size
        if self._aliased > ALIASED_VALUES_MAX:
            raise TextFileReadError(f"aliases expand to more than {ALIASED_VALUES_MAX:,} values", "use fewer of them", line=line_of(event))
        if len(self._open) + found.height > DEPTH_MAX:
            raise _too_deep(event)
        return found

    def _attach(self, child: _SizedYamlNode) -> None:
        if child.anchor:
            self._anchors[child.anchor] = child
        if not self._open:
            self.roots.append(child.node)
            return
        parent = self._open[-1]
        parent.node.value.append(child.node)
        parent.size += child.size
        parent.height = max(parent.height, child.height + 1)


@dataclass(frozen=True, slots=True)
class _YamlToJsonConverter:
    """A converter from YAML nodes to JSON values, which applies the caller's rules to unquoted scalars."""

    scalars: ScalarRules
    tags: TagReader | None

    def build(self, node: yaml.Node) -> Any:
        if isinstance(node, yaml.MappingNode):
            value: Any = self._object(node)
        elif isinstance(node, yaml.SequenceNode):
            value = [self.build(item) for item in node.value]
        else:
            value = self._scalar(node)
        if node.tag in ("", "!") or node.tag.removeprefix(_STANDARD) in ("str", "map", "seq", "int", "float", "bool", "null", "timestamp"):
            return value
        if self.tags is None:
            raise TextFileReadError(
                f"the YAML tag {node.tag.replace(_STANDARD, '!!')} is not supported", "write the plain value", line=line_of(node)
            )
        return self.tags(node.tag, value)

    def _scalar(self, node: Any) -> Any:
        text, kind = node.value, node.tag.removeprefix(_STANDARD)
        try:
            if not text.isascii():
                # An escaped surrogate pair is one character, as in JSON.
                text = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
            if kind in ("int", "float", "bool", "null"):
                value = json_scalar(text)
                value = kubernetes_scalar(text) if isinstance(value, str) else value
                if isinstance(value, str):
                    raise ValueError(f"{text[:60]!r} is not a valid !!{kind}")
                return value
            return text if node.style or node.tag else self.scalars(text)
        except ValueError as error:
            raise TextFileReadError(str(error), "quote it if it is a string", line=line_of(node)) from None

    def _object(self, node: yaml.MappingNode) -> LineTrackingDict:
        found = LineTrackingDict(line_of(node))
        merged: list[LineTrackingDict] = []
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode):
                raise TextFileReadError("not YAML that can be read (a key is a list or a mapping)", "quote the value", line=line_of(key))
            if key.value == "<<" and not key.style:
                merged += self._merged(value)
                continue
            found.put(key.value, self.build(value), line_of(key))
            if isinstance(value, yaml.ScalarNode):
                found.written[key.value] = value.value
        for other in merged:
            found.repeated += other.repeated
            for name in [name for name in other if name not in found]:
                found.put(name, other[name], other.lines[name])
                if name in other.written:
                    found.written[name] = other.written[name]
        return found

    def _merged(self, node: yaml.Node) -> Iterator[LineTrackingDict]:
        for one in node.value if isinstance(node, yaml.SequenceNode) else [node]:
            if not isinstance(one, yaml.MappingNode):
                raise TextFileReadError("<< takes a mapping or a list of mappings", "quote it if it is an ordinary key", line=line_of(one))
            yield self._object(one)
