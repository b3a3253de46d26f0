"""`If-Match` and `If-None-Match` (RFC 9110, 13.1): a request whose precondition is false changes nothing and gets 412.

If a route declares one of these headers, the state machine compares the version, so the check and the change are atomic. On every other
route that names a resource, `check_first` reads the resource and evaluates the headers just before the handler runs.
"""

from __future__ import annotations

import re
from typing import Final

from wheelsched.api.context.request import Request, Response
from wheelsched.core.errors import InvalidRequest, NotFound, VersionMismatch
from wheelsched.core.schemas.strict_json import shown

IF_MATCH: Final = "If-Match"
IF_NONE_MATCH: Final = "If-None-Match"

_TAG: Final = re.compile(r'(W/)?"([^"]*)"')
_VERSION: Final = re.compile(r"v([0-9]{1,10})")
_ETAG_LINE: Final = re.compile(rb'ETag: "v([0-9]+)"\r\n')
# The version of a resource that exists but has no ETag. No entity tag names it.
_UNVERSIONED: Final = -1


def versions_in(request: Request, header: str) -> list[int] | None:
    """Return the resource versions listed in `header`, which is `If-Match` or `If-None-Match`. Return None if it is absent or `*`.

    Weak entity tags, such as `W/"v3"`, are ignored in `If-Match`.
    """
    text = request.headers.get(header)
    if text is None or text.strip() == "*":
        return None
    tags = _TAG.findall(text)
    if not tags or _TAG.sub("", text).replace(",", "").strip():
        raise InvalidRequest(f'{header} {shown(text)} is not a list of entity tags; copy the ETag header with its quotes, like "v3"')
    return [int(match[1]) for weak, tag in tags if (not weak or header == IF_NONE_MATCH) and (match := _VERSION.fullmatch(tag))]


def check(request: Request, what: str, version: int | None) -> None:
    """Raise `VersionMismatch` unless the request's `If-Match` and `If-None-Match` conditions hold for a resource.

    `version` is the resource's current version, or None if it does not exist. `what` names the resource in the error message.
    """
    if (wanted := request.headers.get(IF_MATCH)) is not None:
        versions = versions_in(request, IF_MATCH)
        if version is None:
            raise VersionMismatch(f"{what} does not exist, so If-Match {wanted} does not match; create it without If-Match")
        if versions is not None and version not in versions:
            raise VersionMismatch(_why_not_matched(what, version, wanted))
    if (unwanted := request.headers.get(IF_NONE_MATCH)) is not None:
        versions = versions_in(request, IF_NONE_MATCH)
        if version is not None and (versions is None or version in versions):
            raise VersionMismatch(f"{what} exists and matches If-None-Match {unwanted}; nothing was changed")


def _why_not_matched(what: str, version: int, wanted: str) -> str:
    if version == _UNVERSIONED:
        return f"{what} has no ETag, so it cannot match {wanted}; omit If-Match"
    if f'W/"v{version}"' in wanted:
        return f'If-Match has a weak tag, which never matches; a proxy that compresses responses adds the W/, so send "v{version}"'
    return f"{what} is at version {version}, not {wanted}; fetch it again and retry"


async def check_first(request: Request, path: str | None) -> None:
    """Check `If-Match` and `If-None-Match` before the handler runs, and raise `VersionMismatch` if either condition is false.

    The resource's version is read with an internal GET of `path`. Pass None for a resource that has no GET route. Such a resource is
    treated as one that exists but has no version.
    """
    version: int | None = _UNVERSIONED
    if path is not None:
        try:
            found: Response = await request.shared.subrequest(request, "GET", path)
        except NotFound:
            if request.method != "PUT":
                return  # the handler's 404 takes precedence (RFC 9110, 13.2.1)
            version = None
        else:
            version = next((int(match[1]) for line in found.headers if (match := _ETAG_LINE.fullmatch(line))), _UNVERSIONED)
    check(request, f"resource {path}" if path else "this resource", version)
