"""A TypeScript worker trusts the CAs that its program trusts, also in the thread that sends its long polls."""

import pytest

from tests.harness.certificates import Authority
from tests.harness.typescript import install_packed, need_node, run

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

PROGRAM = """
const { Client, Worker } = require("wheelsched"), [url, caFile] = process.argv.slice(1);
if (caFile) require("node:tls").setDefaultCACertificates([require("node:fs").readFileSync(caFile)]);
const client = new Client({ urls: url }), worker = new Worker(client, { q: () => "ran" });
worker.on("error", (error) => { console.log(error.message); process.exit(0); }).run();
client.jobs.create("q").then((job) => client.jobs.wait(job)).then(({ result }) => console.log(result)).then(() => client.close());
"""


def test_a_worker_trusts_each_source_of_cas(make_node, tmp_path):
    need_node()
    install_packed(tmp_path)
    ca, other = Authority(tmp_path), Authority(tmp_path, "other")
    certificate = ca.issue("node", "IP:127.0.0.1")
    url = make_node(settings={"http.tls.cert_file": certificate.cert_file, "http.tls.key_file": certificate.key_file}).start()
    system = ("env", f"SSL_CERT_FILE={ca.ca_file}", f"NODE_EXTRA_CA_CERTS={other.ca_file}", "NODE_USE_SYSTEM_CA=0")
    commands = {
        "system": (*system, "node", "--use-system-ca", "-e", PROGRAM, url),
        "options": (*system, "NODE_OPTIONS=--use-system-ca", "node", "-e", PROGRAM, url),
        "openssl": (*system, "node", "--use-openssl-ca", "-e", PROGRAM, url),
        "code": ("node", "-e", PROGRAM, url, ca.ca_file),
    }
    assert {name: run(*command, cwd=tmp_path).strip() for name, command in commands.items()} == dict.fromkeys(commands, "ran")
