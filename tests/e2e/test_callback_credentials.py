"""A real node gets OAuth tokens from Authlib through a proxy with a password, and calls a receiver directly."""

import json
import time
from base64 import b64encode
from contextlib import closing

import pytest
from http_calls import Http, wait_until
from test_traces import collector  # noqa: F401

from tests.harness.certificates import Authority
from tests.harness.checks import all_rows
from tests.support.receivers import answer
from tests.support.threaded_servers import http_server, https_server
from tests.support.token_server import CLIENT_ID, CLIENT_SECRET, TokenServer
from wheelsched.core.settings import StoreSettings
from wheelsched.store.rocks import RocksStore

PASSWORD = "the-proxy-password"
ENCODED = b64encode(f"ada:{PASSWORD}".encode()).decode()


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("count", "spread_s", "method"), [(50, 0, "basic"), (50, 0, "post"), pytest.param(5_000, 120, "basic", marks=pytest.mark.soak)]
)
def test_callbacks_outlast_their_tokens_and_no_credential_is_stored(make_node, collector, tmp_path, count, spread_s, method):  # noqa: F811
    tokens, secrets = TokenServer(20, f"client_secret_{method}"), tmp_path / "secrets"

    def issue(request):
        if request.path == "/echo":
            return answer(400, json.dumps({"error": CLIENT_SECRET, "error_description": repr(request)}).encode())
        return tokens.create_token_response(request)

    def receive(request):
        token = request.headers["Authorization"].removeprefix("Bearer ")
        return answer(200 if time.time() < tokens.expiries[token] else 401, f"you sent {token}".encode())

    def admit(request):
        return answer(200 if request.headers.get("Proxy-Authorization") == f"Basic {ENCODED}" else 407)

    with (
        http_server("127.0.0.1", admit) as proxy,
        https_server("127.0.0.2", issue, Authority(tmp_path, "a"), secrets) as issuer,
        https_server("127.0.0.3", receive, Authority(tmp_path, "b"), secrets) as receiver,
    ):
        client = {"token_url": f"{issuer.url}/token", "client_id": CLIENT_ID, "client_secret": CLIENT_SECRET, "params": {"scope": "hooks"}}
        if method == "post":
            client["auth_method"] = "client_secret_post"
        (clients := secrets / "default/127.0.0.3/oauth2").mkdir()
        for name, changes in {"api": {}, "echo": {"token_url": f"{issuer.url}/echo"}, "scope": {"params": {"scope": "all"}}}.items():
            (clients / f"{name}.json").write_text(json.dumps(client | changes))
        (tmp_path / "proxy").write_text(f"ada:{PASSWORD}\n")
        executor = {"secrets_dir": secrets, "proxy": proxy.url, "no_proxy": '["127.0.0.3"]', "proxy_auth_file": tmp_path / "proxy"}
        settings = {f"executor.{name}": value for name, value in executor.items()} | {"logging.level": "debug", "cluster.group_count": 32}
        node = make_node(settings=settings, environment=collector.variables)
        with Http(node.start()) as http:

            def job(name="api", **retry):
                target = {"type": "http", "url": receiver.url, "headers": {"Authorization": {"secret": name}}}
                return {"queue": "q", "target": target, "retry": {"initial_backoff_s": 0.1, **retry}}

            def run(body, until):
                path = "/v1/jobs/" + http.call("POST", "/v1/jobs", body, {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}).body["job_id"]
                wait_until(lambda: until in repr(http.get(f"{path}/attempts")), timeout_s=60, every_s=0.1)
                return http.get(path) | http.get(f"{path}/attempts") | {"why": http.get(f"{path}/waiting")}

            def is_empty():
                return not any(any(cells.values()) for status, cells in http.get("/v1/queues/q")["depth"].items() if status != "SUCCEEDED")

            for start in range(0, count, 50):
                http.post(
                    "/v1/jobs:batch", {"jobs": [job() | {"delay_s": round(spread_s * (start + number) / count, 3)} for number in range(50)]}
                )
            wait_until(is_empty, timeout_s=spread_s + 90, every_s=0.3)
            assert len({request.headers["webhook-id"] for request in receiver.received}) == count
            print(f"{count} jobs made {len(receiver.received)} calls and {len(issuer.received)} token requests")
            assert len(issuer.received) <= 15

            tokens.expiries = dict.fromkeys(tokens.expiries, 0)
            ends = revoked, echoed, rejected = run(job(), "succeeded"), run(job("echo"), "released"), run(job("scope"), "released")
            assert revoked["status"] == "SUCCEEDED" and revoked["result"]["body"].startswith("you sent ****")
            assert echoed["attempts"][0]["error"] == {
                "type": "token",
                "message": "cannot get an OAuth token: the token server returned 400",
            }
            assert rejected["attempts"][0]["error"]["message"].endswith("400 invalid_scope")
            responses = [ends, *map(http.get, ("/v1/targets", "/v1/jobs", "/v1/dead-letters"))]
        node.terminate()

    assert {f"https://{request.path}" for request in proxy.received} == {issuer.url}
    assert not any("Proxy-Authorization" in request.headers for request in issuer.received + receiver.received)
    assert '"token"' in repr(collector.spans)
    with closing(RocksStore(node.data_dir, StoreSettings())) as store:  # a backup copies these rows
        seen = repr((responses, collector.spans, all_rows(store))) + node.log_path.read_text() + node.out_path.read_text()
    assert "oauth_request_failed" in seen
    request = issuer.received[0]
    assert ("Authorization" in request.headers, b"client_secret" in request.body) == (method == "basic", method == "post")
    sent = request.headers["Authorization"].removeprefix("Basic ") if method == "basic" else request.body.decode().rpartition("=")[2]
    assert not [secret for secret in (*tokens.expiries, CLIENT_SECRET[-11:], sent, PASSWORD, ENCODED) if secret in seen]
