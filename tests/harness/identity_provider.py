"""A minimal OpenID Connect provider on loopback, which signs on whoever `IdentityProvider.person` describes without asking."""

from __future__ import annotations

import json
import time
from base64 import urlsafe_b64encode
from typing import Any

from aiohttp import web
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from yarl import URL


def _base64(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


class IdentityProvider:
    """Serve `app` to use it. `person` has the claims of the next sign-on, such as `email` and `groups`."""

    def __init__(self) -> None:
        self.person: dict[str, Any] = {}
        self._key = rsa.generate_private_key(public_exponent=65_537, key_size=2_048)
        self._claims: dict[str, dict[str, Any]] = {}  # by authorisation code
        self.app = web.Application()
        self.app.router.add_get("/.well-known/openid-configuration", self._discover)
        self.app.router.add_get("/keys", self._keys)
        self.app.router.add_get("/authorize", self._authorize)
        self.app.router.add_post("/token", self._token)

    async def _discover(self, request: web.Request) -> web.Response:
        issuer = str(request.url.origin())
        endpoints = {"authorization_endpoint": f"{issuer}/authorize", "token_endpoint": f"{issuer}/token", "jwks_uri": f"{issuer}/keys"}
        return web.json_response({"issuer": issuer, "id_token_signing_alg_values_supported": ["RS256"], **endpoints})

    async def _keys(self, _request: web.Request) -> web.Response:
        modulus = _base64(self._key.public_key().public_numbers().n.to_bytes(256))
        return web.json_response({"keys": [{"kty": "RSA", "alg": "RS256", "kid": "1", "e": "AQAB", "n": modulus}]})

    async def _authorize(self, request: web.Request) -> web.Response:
        query, code = request.query, str(len(self._claims))
        claims = {"iss": str(request.url.origin()), "aud": query["client_id"], "sub": code, "exp": int(time.time()) + 3_600}
        self._claims[code] = claims | {"nonce": query.get("nonce", ""), "email_verified": True} | self.person
        raise web.HTTPFound(URL(query["redirect_uri"]).with_query(code=code, state=query["state"]))

    async def _token(self, request: web.Request) -> web.Response:
        claims = self._claims[str((await request.post())["code"])]
        signed = ".".join(_base64(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims))
        signature = _base64(self._key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))
        return web.json_response({"access_token": "unused", "token_type": "Bearer", "id_token": f"{signed}.{signature}"})
