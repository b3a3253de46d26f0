"""The queue setting `callback_rewrites`: its models, its validation, and the one function that applies it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Annotated, Final

from msgspec import UNSET, Meta, UnsetType, field
from msgspec.structs import replace

from wheelsched.core import limits
from wheelsched.core.schemas.base import RequestModel, ResponseModel, given
from wheelsched.core.schemas.callbacks import StoredCallbackTarget, fault_of_header, origin_of, path_of
from wheelsched.core.schemas.jobs import SecretHeader
from wheelsched.core.schemas.problem import Fault
from wheelsched.core.schemas.strict_json import encode, escape_pointer, shown
from wheelsched.core.target_secrets import masked_target_url

REWRITES_MAX: Final = 20
REWRITES_BYTES_MAX: Final = 16 * 1024
# A TypeScript SDK that predates the setting takes header names for fields, and sends Authorization back as _authorization.
_SNAKE_CASED: Final = re.compile(r"(?:^|-)_[a-z]")

# Each rule is (from, to, pairs of a header's name and a secret's name).
StoredRewrites = tuple[tuple[str, str, tuple[tuple[str, str], ...]], ...]


def _url(description: str) -> Meta:
    return Meta(min_length=1, max_length=limits.URL_LENGTH_MAX, description=description)


class CallbackRewrite(RequestModel, kw_only=True):
    """A rule that sends a queue's callbacks to another URL, or with other secrets."""

    from_: Annotated[str, _url("The origin and the whole leading path segments that a callback's URL must have.")] = field(name="from")
    to: Annotated[str, _url("What replaces them. The rest of the URL stays.")]
    secret_headers: (
        Annotated[
            dict[str, str],
            Meta(max_length=limits.TARGET_HEADERS_MAX, description="Headers to add or replace. Each value names a secret of the new host."),
        ]
        | UnsetType
    ) = UNSET


class CallbackRewriteInfo(ResponseModel, kw_only=True):
    from_: str = field(name="from")
    to: str
    secret_headers: dict[str, str] | UnsetType = UNSET


def store_rewrites(rules: Sequence[CallbackRewrite]) -> StoredRewrites:
    return tuple((rule.from_, rule.to, tuple(sorted(given(rule.secret_headers, {}).items()))) for rule in rules)


def show_rewrites(rules: StoredRewrites) -> list[CallbackRewriteInfo] | UnsetType:
    return [CallbackRewriteInfo(from_=old, to=new, secret_headers=dict(secrets) or UNSET) for old, new, secrets in rules] or UNSET


def masked_rewrites[Rule: (CallbackRewrite, CallbackRewriteInfo)](rules: Sequence[Rule]) -> list[Rule]:
    """Return rules without the parts of their URLs that may be credentials."""
    return [replace(rule, from_=masked_target_url(rule.from_), to=masked_target_url(rule.to)) for rule in rules]


def check_rewrites(rules: Sequence[CallbackRewrite], faults: list[Fault]) -> None:
    """Append the errors in a queue's rules to `faults`."""
    for index, rule in enumerate(rules):
        for place, detail in (*_url_faults(rule), *_header_faults(rule)):
            faults.append({"pointer": f"/callback_rewrites/{index}/{place}", "detail": detail})
    if not faults and (size := len(encode(rules))) > REWRITES_BYTES_MAX:
        detail = f"callback_rewrites has {size:,} bytes, but the limit is {REWRITES_BYTES_MAX:,}; use fewer or shorter rules"
        faults.append({"pointer": "/callback_rewrites", "detail": detail})


def _url_faults(rule: CallbackRewrite) -> Iterator[tuple[str, str]]:
    for name, url in (("from", rule.from_), ("to", rule.to)):
        try:
            origin_of(url)
        except ValueError as error:
            yield name, f"{name} {shown(url)} {error}"
        if "?" in url:
            yield name, f"{name} {shown(url)} has a query; remove it, because each job keeps its own"
        if url.endswith("*"):
            yield name, f"{name} {shown(url)} ends with a wildcard; remove it, because a rule already covers the paths below its URL"
    if rule.to.lower().startswith("http:") and (rule.from_.lower().startswith("https:") or rule.secret_headers):
        yield "to", f"to {shown(rule.to)} is not encrypted; a rule from an https URL or with secret_headers must lead to an https URL"


def _header_faults(rule: CallbackRewrite) -> Iterator[tuple[str, str]]:
    seen: set[str] = set()
    for name, secret in given(rule.secret_headers, {}).items():
        fault = fault_of_header(name, SecretHeader(secret=secret), seen)
        if _SNAKE_CASED.search(name):
            fault = "seems to have been converted to snake case; upgrade the TypeScript SDK, or write the name in lower case"
        if fault:
            yield f"secret_headers/{escape_pointer(name)}", f"the header {shown(name)} {fault}"
        seen.add(name.lower())


def rewrite_target(target: StoredCallbackTarget, rules: StoredRewrites) -> StoredCallbackTarget:
    """Apply the first rule that matches a job's target. If none does, return the same object."""
    for old, new, secrets in rules:
        if (url := _rewrite_url(target.url, old, new)) is not None and not _is_at_destination(target.url, old, new):
            replaced = {name.lower() for name, _ in secrets}
            headers = {name: value for name, value in target.headers.items() if name.lower() not in replaced}
            return replace(target, url=url, headers=headers | {name: SecretHeader(secret=secret) for name, secret in secrets})
    return target


def _is_at_destination(url: str, old: str, new: str) -> bool:
    """Return whether a URL that matches `old` is already at or below a `new` that lies below `old`."""
    return len(path_of(new).removesuffix("/")) > len(path_of(old).removesuffix("/")) and _rewrite_url(url, new, new) is not None


def _rewrite_url(url: str, old: str, new: str) -> str | None:
    if origin_of(url) != origin_of(old):
        return None
    path, old_path = path_of(url), path_of(old)
    _, mark, query = url.partition("?")
    if path == old_path:
        return new + mark + query
    prefix = old_path.removesuffix("/")
    if not f"{path}/".startswith(f"{prefix}/"):
        return None
    return new.removesuffix("/") + path.removeprefix(prefix) + mark + query
