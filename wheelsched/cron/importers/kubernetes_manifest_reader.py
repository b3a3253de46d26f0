"""Find the objects in Kubernetes manifests: YAML or JSON, with any number of documents, lists and OpenShift templates."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from wheelsched.core import exact_json
from wheelsched.core.json_documents import LineTrackingDict, load_json, repeated_keys
from wheelsched.core.text_files import TextFileReadError, normalise
from wheelsched.core.yaml_documents import kubernetes_scalar, load_yaml
from wheelsched.cron.importers.plan import ImportEntryRejected
from wheelsched.cron.importers.typed_fields import whole_file

_PLACEHOLDER: Final = re.compile(r"\{\{.{0,60}?\}\}|\$\{\{?\w+\}?\}|\$\w+")
# A command may contain braces of its own, so there only Helm's well-known objects count.
_HELM: Final = re.compile(r"\{\{[^{}]{0,60}?(?:\.(?:Values|Release|Chart)\.|\binclude )[^{}]{0,60}\}\}")
_RENDER_HELM: Final = "import the output of `helm template CHART`, or of `kubectl get cronjobs -A -o yaml`"
_IDENTITY: Final = ("apiVersion", "kind", "metadata", "spec", "items", "objects")


@dataclass(frozen=True, slots=True)
class KubernetesObject:
    """One Kubernetes object from a manifest. `parameters` are those of the OpenShift template that contains it, if any."""

    place: str
    value: Any
    kind: Any
    parameters: tuple[str, ...] | None = None

    def unrendered(self, value: Any) -> str | None:
        """Return the first unsubstituted Helm expression or OpenShift template parameter anywhere in `value`, or None."""
        text = exact_json.write(value)
        if found := _HELM.search(text):
            return found[0]
        return next((one for name in self.parameters or () for one in (f"${{{name}}}", f"${{{{{name}}}}}") if one in text), None)

    def render_remedy(self, placeholder: str) -> str:
        if self.parameters is not None:
            return "process the template first: oc process --local -f FILE -o yaml"
        return _RENDER_HELM if placeholder.startswith("{{") else "substitute it first, for example with envsubst"


def placeholder_in(value: Any) -> str | None:
    found = _PLACEHOLDER.search(value) if isinstance(value, str) else None
    return found[0] if found else None


def manifests(text: str) -> Iterator[KubernetesObject]:
    """Yield every Kubernetes object in the text of a manifest file. Raise `InvalidRequest` if the text is neither JSON nor YAML."""
    with whole_file():
        documents = _documents(normalise(text))
    for number, (line, document) in enumerate(documents, 1):
        if document is not None:
            yield from _objects(document, f"document {number}", line, None, None)


def _documents(text: str) -> list[tuple[int, Any]]:
    try:
        return list(load_json(text, allow_repeats=True))
    except TextFileReadError as error:
        not_json = error
    try:
        return load_yaml(text, scalars=kubernetes_scalar, allow_repeats=True)
    except TextFileReadError as error:
        if re.match(r'\s*(?:\[\s*)?\{\s*"', text):
            raise not_json from None
        if found := _HELM.search(text) or re.search(r"(?m)(?:^ *|[:-] +)\{[{%]", text):
            line = text.count("\n", 0, found.end()) + 1
            raise TextFileReadError("this is a template, such as a Helm chart has, and not yet YAML", _RENDER_HELM, line=line) from error
        raise


def _objects(value: Any, place: str, line: int, default_kind: str | None, parameters: tuple[str, ...] | None) -> Iterator[KubernetesObject]:
    line = getattr(value, "line", None) or line
    kind = value.get("kind", default_kind) if isinstance(value, dict) else None
    inner: Any = None
    if isinstance(value, list) and all(isinstance(item, dict) for item in value):
        inner = value
    elif isinstance(kind, str) and not getattr(value, "repeated", None):
        if kind.endswith("List") and "items" in value:
            # The API omits the kind of a typed list's items.
            inner, default_kind = value["items"] or [], kind.removesuffix("List") or None
        elif kind == "Template" and "objects" in value:
            inner, declared = value["objects"] or [], value.get("parameters")
            parameters = tuple(str(one.get("name")) for one in declared if isinstance(one, dict)) if isinstance(declared, list) else ()
    if inner is None:
        yield KubernetesObject(f"{place}, line {line}", value, kind, parameters)
        return
    for number, item in enumerate(inner if isinstance(inner, list) else [inner], 1):
        yield from _objects(item, f"{place}, item {number}", line, default_kind, parameters)


def check_keys(value: Any, *, deep: bool) -> None:
    """Raise `ImportEntryRejected` if a mapping repeats a key so that a value is lost. With `deep`, check nested mappings too.

    Helm charts often repeat a label with the same value, which is harmless.
    """
    own = value.repeated if isinstance(value, LineTrackingDict) else []
    is_list = isinstance(value, dict) and value.keys() & {"items", "objects"}
    for repeated in repeated_keys(value) if deep else own:
        if repeated.differs or (is_list and not deep):
            is_top = repeated in own and repeated.key in _IDENTITY
            error = repeated.error("separate manifests with a line of ---" if is_top else "remove one")
            raise ImportEntryRejected(error.what + (f" and again on line {error.line}" if error.line else ""), error.remedy)
