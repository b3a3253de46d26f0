"""What the SDKs add to requests and errors, against a real node: a large callback's content type, names, and the spelling of fields."""

import base64
import json
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from sqlalchemy import create_engine

from tests.harness.releases import release_tree
from tests.harness.typescript import install_packed, need_node, run
from wheelsched.client import Client, NewJob
from wheelsched.core.blob_refs import blob_id
from wheelsched.outbox import Outbox, Relay

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

LARGE = {"text": "x" * 200_000}
JSON, OCTETS = "application/json", "application/octet-stream"
PRELUDE = """
const client = new (require("wheelsched").Client)({ urls: process.argv[1] });
const large = { text: "x".repeat(200_000) }, warnings = [];
process.emitWarning = (message) => warnings.push(message);
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    need_node()
    install_packed(folder := tmp_path_factory.mktemp("project"))
    return folder


@pytest.fixture
def url(make_node):
    return make_node(settings={"executor.allow_networks": '["127.0.0.0/8"]'}).start()


@pytest.fixture
def in_node(project, url):
    """Return a function that runs the body of an async function in Node.js, and returns its result and its warnings."""

    def evaluate(body):
        program = f"{PRELUDE}(async () => {{ {body} }})().then((result) => console.log(JSON.stringify([result, warnings])))"
        return json.loads(run("node", "-e", program, url, cwd=project))

    return evaluate


@pytest.fixture
def target():
    """A callback target that responds with the request's content type, if its body is the large payload."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            is_whole = json.loads(self.rfile.read(int(self.headers["Content-Length"]))) == LARGE
            body = self.headers["Content-Type"].encode()
            self.send_response(200 if is_whole else 400)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield {"type": "http", "url": f"http://127.0.0.1:{server.server_port}/"}
        server.shutdown()


def received_types(client, job_ids):
    jobs = [client.jobs.wait(job_id, timeout_s=120) for job_id in job_ids]
    return [job.result["body"] for parent in jobs for job in [client.jobs.get(each.job_id) for each in parent.tasks.values()] or [parent]]


def test_a_large_callback_is_sent_as_json_by_both_sdks(url, target, in_node):
    typed = {**target, "headers": {"content-type": "text/json"}}
    from_node, warnings = in_node(f"""
        const target = {json.dumps(target)}, {{ jobs, schedules }} = client;
        await schedules.put("node", {{ jobTemplate: {{ queue: "q", payload: large, target }} }});
        return [
          await jobs.create("q", large, {{ target }}),
          ...(await jobs.createMany([{{ queue: "q", payload: large, target }}])),
          await jobs.create("q", large, {{ tasks: {{ inherits: {{ target }} }} }}),
          await jobs.create("q", null, {{ tasks: {{ own: {{ payload: large, target }} }} }}),
          await schedules.run("node"),
          await jobs.create("q", large, {{ target: {json.dumps(typed)}, idempotencyKey: "node" }}),
          await jobs.create("q", undefined, {{ target, payloadRef: await client.blobs.put(JSON.stringify(large)) }}),
        ].map((job) => job.jobId);
    """)
    with Client(url) as client:
        client.schedules.put("python", "q", LARGE, target=target)
        from_python = [
            client.jobs.create("q", LARGE, target=target),
            *client.jobs.create_many([{"queue": "q", "payload": LARGE, "target": target}]),
            client.jobs.create("q", LARGE, tasks={"inherits": {"target": target}}),
            client.jobs.create("q", tasks={"own": {"payload": LARGE, "target": target}}),
            client.schedules.run("python"),
            client.jobs.create("q", LARGE, target=typed, idempotency_key="python"),
            client.jobs.create("q", target=target, payload_ref=client.put_blob(json.dumps(LARGE).encode())),
        ]
        for job_ids in (from_node, [job.job_id for job in from_python]):
            assert received_types(client, job_ids) == [*[JSON] * 5, "text/json", OCTETS]
    assert warnings == []


@pytest.mark.parametrize("headers", [{f"X-{number}": "x" for number in range(32)}, {"X-A": "x" * 4_090, "X-B": "x" * 4_090}])
def test_a_large_callback_without_room_for_another_header_is_sent_as_json(url, target, in_node, headers):
    target["headers"] = headers
    from_node, _ = in_node(f'return (await client.jobs.create("q", large, {{ target: {json.dumps(target)} }})).jobId')
    with Client(url) as client:
        assert received_types(client, [from_node, client.jobs.create("q", LARGE, target=target).job_id]) == [JSON, JSON]


def test_a_large_keyed_callback_is_the_same_request_as_in_0_8_0_and_is_sent_as_json(url, target, in_node):
    def in_release():
        program = f"""if True:
            from wheelsched.client import Client
            client, large, target = Client({url!r}), {{"text": "x" * 200_000}}, {target!r}
            print(client.jobs.create("q", large, target=target, idempotency_key="old-first").job_id)
            print(client.jobs.create("q", large, target=target, idempotency_key="new-first").job_id)
            client.schedules.create("keyed", "q", large, target=target, idempotency_key="schedule")
        """
        return subprocess.check_output([sys.executable, "-c", program], cwd=release_tree("f177655f"), text=True).split()

    create = f'return (await client.jobs.create("q", large, {{ target: {json.dumps(target)}, idempotencyKey: "KEY" }})).jobId'
    new_first, _ = in_node(create.replace("KEY", "new-first"))
    old_first, repeated = in_release()
    assert (repeated, in_node(create.replace("KEY", "old-first"))[0]) == (new_first, old_first)
    with Client(url) as client:
        assert client.jobs.create("q", LARGE, target=target, idempotency_key="old-first").job_id == old_first
        (job,) = client.jobs.create_many([{"queue": "q", "payload": LARGE, "target": target, "idempotency_key": "old-first"}])
        assert job.job_id == old_first
        assert client.schedules.create("keyed", "q", LARGE, target=target, idempotency_key="schedule").version == 1
        own_key = client.jobs.create("q", LARGE, target=target, idempotency_key="python").job_id
        assert received_types(client, [new_first, own_key]) == [JSON, JSON]


def test_the_outbox_sends_a_large_callback_as_json(url, target, tmp_path):
    outbox = Outbox(engine := create_engine(f"sqlite:///{tmp_path}/outbox"))
    outbox.create_table()
    with engine.begin() as connection:
        outbox.add(connection, NewJob("q", LARGE, target=target))
    with Client(url) as client:
        assert Relay(outbox, client).flush() == 1
        assert received_types(client, [job.job_id for job in client.jobs.list(queue="q")]) == [JSON]
    engine.dispose()


def test_a_large_payload_for_a_stored_callback_is_sent_as_json(url, target, in_node):
    with Client(url) as client:
        first, second = (client.jobs.create("q", {}, target=target, delay_s=3600).job_id for _ in range(2))
        client.schedules.put("small", "q", {}, target=target)
        client.jobs.set(first, payload=LARGE, delay_s=0)
        run, warnings = in_node(f"""
            await client.jobs.update("{second}", {{ payload: large, delayS: 0 }});
            return (await client.schedules.run("small", {{ payload: large }})).jobId;
        """)
        assert (received_types(client, [first, second, run]), warnings) == ([JSON] * 3, [])
        assert received_types(client, [client.schedules.run("small", payload=LARGE).job_id]) == [JSON]


def test_a_callback_sends_a_blob_with_the_media_type_of_its_upload(url, target, in_node):
    data, media_type = json.dumps(LARGE).encode(), "application/ld+json; charset=utf-8"
    from_node, _ = in_node(f'return client.blobs.put(JSON.stringify(large), {{ mediaType: "{media_type}" }})')
    with Client(url) as client:
        ref = client.put_blob(data, media_type=media_type)
        unasked = client.request("POST", "/v1/blobs", data, headers={"Content-Type": "application/x-www-form-urlencoded"})
        forged = blob_id(ref) + "." + base64.urlsafe_b64encode(b"a/b\r\nX-Added: 1").decode().rstrip("=")
        refs = [from_node, ref, json.loads(unasked)["payload_ref"], forged]
        jobs = [client.jobs.create("q", target=target, payload_ref=each).job_id for each in refs]
        assert (received_types(client, jobs), client.get_blob(ref)) == ([media_type, media_type, OCTETS, OCTETS], data)


def test_typescript_names_runs_and_tasks(in_node):
    labels, warnings = in_node("""
        const { jobs, schedules } = client, tasks = { first: { name: "charge" } };
        async function taskOf(flow) {
          const { jobId } = (await jobs.get(flow)).tasks.first;
          return jobId ? jobs.get(jobId) : taskOf(flow);
        }
        const definition = { cron: "5 9 1-7 * MON", jobTemplate: { queue: "q", name: "digest", labels: { team: "a" } } };
        await schedules.preview(definition);
        await schedules.put("s", definition);
        const found = [await schedules.run("s"), await taskOf(await jobs.create("q", 1, { tasks }))];
        await schedules.update("s", { jobTemplate: { queue: "q", tasks } });
        return [...found, await taskOf(await schedules.run("s"))].map((job) => job.labels);
    """)
    assert labels == [{"team": "a", "task": "digest"}, {"task": "charge"}, {"task": "charge"}]
    assert warnings == []


def test_typescript_spells_only_the_advice_on_unknown_fields_in_camel_case(in_node):
    errors, _ = in_node("""
        const options = [
          { delay: 5000 }, { retry: { maxAtempts: 1 } }, { retry: { maxAttempts: 0 } }, { removeOnComplete: true },
          { tasks: { run_at: { timeout: 1 } } },
        ];
        const calls = options.map((each) => client.jobs.create("q", 1, each));
        calls.push(client.queues.put("q", { ratePer: 1 }));
        calls.push(client.schedules.put("s", { cron: "0 */5 * * * *", jobTemplate: { queue: "q" } }));
        return Promise.all(calls.map((call) => call.catch((error) => [error.message, error.errors[0]?.pointer])));
    """)
    delay, misspelt, too_low, unknown, nested, rate, cron = (message for message, _ in errors)
    assert delay == "unknown field delay; did you mean delayS? It is in seconds."
    assert misspelt == "unknown field retry.maxAtempts; did you mean maxAttempts?"
    assert too_low.startswith("retry.max_attempts 0 is below 1") and errors[2][1] == "/retry/max_attempts"
    assert unknown.startswith("unknown field removeOnComplete;")
    assert nested == "task run_at: unknown field timeout; did you mean timeoutS? It is in seconds."
    assert rate.endswith("did you mean ratePerS?")
    assert "from BullMQ, NestJS, node-cron, Spring or robfig/cron, drop the seconds (the first field) and write '*/5 * * * *'" in cron
