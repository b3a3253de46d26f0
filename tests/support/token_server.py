"""An OAuth 2.0 token endpoint that is built on Authlib."""

import json
import secrets
import time
from urllib.parse import parse_qsl

from authlib.oauth2.rfc6749 import AuthorizationServer, ClientCredentialsGrant, ClientMixin, OAuth2Request
from authlib.oauth2.rfc6749.requests import BasicOAuth2Payload
from authlib.oauth2.rfc6750 import BearerTokenGenerator

from tests.support.receivers import answer

CLIENT_ID, CLIENT_SECRET = "jobs:1", "the client's+secret:%41"


class _Grant(ClientCredentialsGrant):
    TOKEN_ENDPOINT_AUTH_METHODS = ("client_secret_basic", "client_secret_post")


class _Client(ClientMixin):
    def __init__(self, auth_method):
        self.auth_method = auth_method

    def check_client_secret(self, client_secret):
        return client_secret == CLIENT_SECRET

    def check_endpoint_auth_method(self, method, endpoint):
        return method == self.auth_method

    def check_grant_type(self, grant_type):
        return grant_type == "client_credentials"

    def get_allowed_scope(self, scope):
        return scope


class _FormRequest(OAuth2Request):
    @property
    def form(self):
        return self.payload.data


class TokenServer(AuthorizationServer):
    """`create_token_response` turns a `Received` into a whole response. `expiries` has each issued token's Unix time of expiry."""

    def __init__(self, lifetime_s, auth_method="client_secret_basic"):
        super().__init__(scopes_supported=["hooks"])
        self.expiries, self.auth_method = {}, auth_method
        self.register_grant(_Grant)
        self.register_token_generator("default", BearerTokenGenerator(lambda **_: secrets.token_urlsafe(), expires_generator=lifetime_s))

    def query_client(self, client_id):
        return _Client(self.auth_method) if client_id == CLIENT_ID else None

    def save_token(self, token, request):
        self.expiries[token["access_token"]] = time.time() + token["expires_in"]

    def create_oauth2_request(self, request):
        made = _FormRequest(request.method, f"https://{request.headers['Host']}{request.path}", headers=request.headers)
        made.payload = BasicOAuth2Payload(dict(parse_qsl(request.body.decode())))
        return made

    def handle_response(self, status, body, headers):
        return answer(status, json.dumps(body).encode(), **dict(headers))

    def send_signal(self, *_arguments, **_fields):
        pass
