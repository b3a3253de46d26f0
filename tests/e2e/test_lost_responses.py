"""With every response lost once, each changing call of both SDKs and the command line takes effect once, and reports what happened."""

import json
import shlex
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

import pytest

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.lossy_proxy import lossy_proxy
from tests.harness.typescript import install_packed, need_node
from wheelsched.api.routes import ROUTES
from wheelsched.client import Backoff, Client, JobFailed, NewJob, NewSchedule
from wheelsched.core.errors import NotFound, OutcomeUnknown
from wheelsched.core.tokens import new_token

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

YEARLY = "0 0 1 1 *"
PAST = ("2020-01-01T00:00:00Z", "2022-06-01T00:00:00Z")
# Evaluates each line as a call, and prints how it ended.
TYPESCRIPT = """
const { Client, OutcomeUnknownError } = require("wheelsched");
const c = new Client({ backoff: { initialS: 0.001, capS: 0.001 }, timeoutS: 120 });
require("node:readline").createInterface({ input: process.stdin }).on("line", (line) => {
  const { code, name, id } = JSON.parse(line);
  const failed = (error) => (error instanceof OutcomeUnknownError ? "unknown" : JSON.stringify(String(error)));
  eval(code).then(() => "done", failed).then(console.log);
});
"""
ON_JOBS = ("jobs", "queues_redrive", "queues_discard", "schedules_start_run", "schedules_backfill")
NAMES = (f"name-{number}" for number in count())

# Each of these prepares what a call changes. Queues, schedules, sinks and tenants get the case's name.


def nothing(c, name):
    return None


def waiting(c, name):
    return c.jobs.create(name, delay_s=3_600, job_key="key", retry={"delays_s": [3_600]}).job_id


def sleeping(c, name):
    c.jobs.create(name)
    (job,) = c.claim(name, wait_s=60)
    c.request("POST", f"/v1/attempts/{job.lease_token}:wait", {"name": "paid", "timeout_s": 3_600})
    c.release(job.lease_token, delay_s=1)
    return job.job_id


def parent(c, name):
    return c.jobs.create(name, wait_for_children=True).job_id


def end_attempt(outcome):
    def end(c, name):
        (job,) = c.claim(name, wait_s=60)
        c.request("POST", f"/v1/attempts/{job.lease_token}:complete", {"outcome": outcome})

    return end


succeeds, fails, dies = map(end_attempt, ("succeeded", "retryable_failure", "fatal_failure"))


def dead(c, name):
    job_id = c.jobs.create(name).job_id
    dies(c, name)
    return job_id


def dead_flow(c, name):
    flow = json.loads(c.request("POST", "/v1/jobs", {"queue": name, "tasks": {"only": {"queue": name}}}))
    dies(c, name)
    return flow["job_id"]


def dead_parent(c, name):
    job_id = parent(c, name)
    c.jobs.create(name, parent=job_id)
    c.jobs.close(job_id)
    family_dies(c, name)
    return job_id


def family_dies(c, name):
    """Fail the child, and wait for its parent, which dies a moment later."""
    dies(c, name)
    (job_id,) = (job.parent for job in c.jobs.iterate(queue=name) if job.parent)
    with pytest.raises(JobFailed):
        c.jobs.wait(job_id, timeout_s=60)


def queue(c, name):
    c.queues.put(name, lease_s=50)


def schedule(c, name):
    c.schedules.put(name, name, cron=YEARLY)


def sink(c, name):
    c.sinks.put(name, "http://127.0.0.1:1/", queues=["unused"])


def tenant(c, name):
    c.tenants.put(name)


def token(c, name):
    return c.tokens.create(name, scopes=["read"], tenant=None).token_id


@dataclass
class Case:
    """One change, as each client makes it, if it can. `meanwhile` happens between the first try and the repeat.

    With `is_unknown`, the call cannot be repeated safely, so it must report an unknown outcome.
    """

    operation: str
    prepare: Callable
    python: Callable
    typescript: str = ""
    cli: str = ""
    meanwhile: Callable = nothing
    is_unknown: bool = False


def is_discarded(c, name):
    c.jobs.change_many("discard", queue=name, finished=True)


def and_discarded(c, name):
    succeeds(c, name)
    is_discarded(c, name)


def and_cancelled(c, name):
    (job,) = c.jobs.list(queue=name).items
    c.jobs.set(job.job_id, priority="bulk")
    c.jobs.cancel(job.job_id)


SET = (lambda c, name, id: c.jobs.set(id, delay_s=0), "c.jobs.update(id, {delayS: 0})", "jobs set {id} --delay 0s")
RUN = (lambda c, name, id: c.jobs.run(id), "c.jobs.run(id)", "jobs run {id}")
REDRIVE = (lambda c, name, id: c.jobs.redrive(id), "c.jobs.redrive(id)", "jobs redrive {id}")
CANCEL = (lambda c, name, id: c.jobs.cancel(id), "c.jobs.cancel(id)", "jobs cancel {id}")


def bulk(verb, prepare, meanwhile=nothing):
    calls = (lambda c, name, id: c.jobs.change_many(verb, queue=name), f"c.jobs.changeMany('{verb}', {{queue: name}})")
    return Case(f"jobs_{verb}_many", prepare, *calls, f"jobs {verb} --queue {{name}} --yes", meanwhile)


# fmt: off
CASES = {
    "create": Case("jobs_create", nothing, lambda c, name, id: c.jobs.create(name), "c.jobs.create(name, 1)",
                   "jobs create {name}", succeeds),
    "create many": Case("jobs_create_batch", nothing, lambda c, name, id: c.jobs.create_many([NewJob(name), NewJob(name)]),
                        "c.jobs.createMany([{queue: name}, {queue: name}])"),
    "copy": Case("jobs_create", dead, None, cli="jobs copy {id} --discard"),
    "postpone": Case("jobs_patch", waiting, lambda c, name, id: c.jobs.set(id, delay_s=7_200), "c.jobs.update(id, {delayS: 7200})",
                     "jobs set {id} --delay 2h"),
    "set, and the job runs": Case("jobs_patch", waiting, *SET, succeeds),
    "set, and the job is deleted": Case("jobs_patch", waiting, *SET, and_discarded, is_unknown=True),
    "set, and another request changes the job": Case("jobs_patch", waiting, *SET, and_cancelled, is_unknown=True),
    "set at a version": Case("jobs_patch", waiting, lambda c, name, id: c.jobs.set(id, priority="bulk", if_version=1),
                             "c.jobs.update(id, {priority: 'bulk'}, {ifVersion: 1})", "jobs set {id} --priority bulk --if-version 1"),
    "run, and the attempt fails": Case("jobs_run", waiting, *RUN, fails),
    "run, and the job succeeds": Case("jobs_run", waiting, *RUN, succeeds),
    "signal, and the job succeeds": Case("jobs_signal", sleeping, lambda c, name, id: c.jobs.signal(id, "paid"),
                                         "c.jobs.signal(id, 'paid')", "jobs signal {id} paid", succeeds),
    "redrive": Case("jobs_redrive", dead, *REDRIVE),
    "redrive, and the job dies again": Case("jobs_redrive", dead, *REDRIVE, dies),
    "redrive a flow": Case("jobs_redrive", dead_flow, *REDRIVE, dies),
    "redrive a parent": Case("jobs_redrive", dead_parent, *REDRIVE, family_dies),
    "clear": Case("jobs_clear", dead_flow, lambda c, name, id: c.jobs.clear(id), "c.jobs.clear(id)", "jobs clear {id} --yes", dies),
    "cancel": Case("jobs_delete", waiting, *CANCEL),
    "cancel, and the job is deleted": Case("jobs_delete", waiting, *CANCEL, is_discarded, is_unknown=True),
    "cancel a dead flow": Case("jobs_delete", dead_flow, *CANCEL),
    "close": Case("jobs_close", parent, lambda c, name, id: c.jobs.close(id), "c.jobs.close(id)", "jobs close {id}", succeeds),
    "discard": Case("jobs_discard", dead, lambda c, name, id: c.jobs.discard(id), "c.jobs.discard(id)", "jobs discard {id}"),
    "cancel by key": Case("jobs_cancel_many", waiting, lambda c, name, id: c.jobs.cancel_by_key(name, "key"),
                          "c.jobs.cancelByKey(name, 'key')", is_unknown=True),
    "cancel many": bulk("cancel", waiting),
    "run many": bulk("run", waiting, fails),
    "redrive many": bulk("redrive", dead, dies),
    "discard many": bulk("discard", dead),
    "redrive dead letters": Case("queues_redrive", dead, lambda c, name, id: c.dead_letters.redrive(name, "all"),
                                 cli="dead-letters redrive {name} {id}", meanwhile=dies),
    "discard dead letters": Case("queues_discard", dead, lambda c, name, id: c.dead_letters.discard(name, "all"),
                                 cli="dead-letters discard {name} {id}"),
    "put a queue": Case("queues_put", nothing, lambda c, name, id: queue(c, name), "c.queues.put(name, {leaseS: 50})"),
    "set a queue": Case("queues_patch", queue, lambda c, name, id: c.queues.set(name, lease_s=40), "c.queues.set(name, {leaseS: 40})",
                        "queues set {name} --lease 40s"),
    "pause a queue": Case("queues_pause", queue, lambda c, name, id: c.queues.pause(name), "c.queues.pause(name)", "queues pause {name}"),
    "resume a queue": Case("queues_resume", lambda c, name: c.queues.pause(name) and None, lambda c, name, id: c.queues.resume(name),
                           "c.queues.resume(name)", "queues resume {name}"),
    "delete a queue": Case("queues_delete", queue, lambda c, name, id: c.queues.delete(name), cli="queues delete {name}"),
    "create a schedule": Case("schedules_create", nothing, lambda c, name, id: c.schedules.create(name, name, cron=YEARLY),
                              cli=f"schedules create {{name}} --queue {{name}} --cron '{YEARLY}'"),
    "put a schedule": Case("schedules_put", nothing, lambda c, name, id: c.schedules.put(name, name, every_s=86_400),
                           "c.schedules.put(name, {everyS: 86400, jobTemplate: {queue: name}})",
                           "schedules put {name} --queue {name} --every 1d"),
    "put many schedules": Case("schedules_put_batch", nothing,
                               lambda c, name, id: c.schedules.put_many([NewSchedule(name, name, cron=YEARLY)])),
    "set a schedule": Case("schedules_patch", schedule, lambda c, name, id: c.schedules.set(name, overlap="forbid"),
                           "c.schedules.update(name, {overlap: 'forbid'})", "schedules set {name} --overlap forbid"),
    "set a template": Case("schedules_patch", schedule, lambda c, name, id: c.schedules.set(name, timeout_s=60),
                           "c.schedules.update(name, {jobTemplate: {timeoutS: 60}})", "schedules set {name} --timeout 1m"),
    "pause a schedule": Case("schedules_pause", schedule, lambda c, name, id: c.schedules.pause(name), "c.schedules.pause(name)",
                             "schedules pause {name}"),
    "resume a schedule": Case("schedules_resume", lambda c, name: schedule(c, name) or (c.schedules.pause(name) and None),
                              lambda c, name, id: c.schedules.resume(name), "c.schedules.resume(name)", "schedules resume {name}"),
    "run a schedule": Case("schedules_start_run", schedule, lambda c, name, id: c.schedules.run(name), "c.schedules.run(name)",
                           "schedules run {name}", succeeds),
    "backfill": Case("schedules_backfill", schedule, lambda c, name, id: c.schedules.backfill(name, *PAST),
                     "c.schedules.backfill(name, {{from: '{}', to: '{}'}})".format(*PAST),
                     f"schedules backfill {{name}} --from {PAST[0]} --to {PAST[1]}", is_unknown=True),
    "delete a schedule": Case("schedules_delete", schedule, lambda c, name, id: c.schedules.delete(name), "c.schedules.delete(name)",
                              "schedules delete {name}"),
    "put a sink": Case("sinks_put", nothing, lambda c, name, id: sink(c, name), cli="sinks put {name} http://127.0.0.1:1/ --queue unused"),
    "delete a sink": Case("sinks_delete", sink, lambda c, name, id: c.sinks.delete(name), cli="sinks delete {name}"),
    "put a tenant": Case("tenants_put", nothing, lambda c, name, id: tenant(c, name), cli="tenants put {name}"),
    "set a tenant": Case("tenants_patch", tenant, lambda c, name, id: c.tenants.set(name, weight=2), cli="tenants set {name} --weight 2"),
    "delete a tenant": Case("tenants_delete", tenant, lambda c, name, id: c.tenants.delete(name), cli="tenants delete {name} --yes"),
    "create a token": Case("tokens_create", nothing, lambda c, name, id: token(c, name),
                           cli="tokens create {name} --scope read --tenant default", is_unknown=True),
    "rotate a token": Case("tokens_rotate", token, lambda c, name, id: c.tokens.rotate(id), cli="tokens rotate {id}", is_unknown=True),
    "revoke a token": Case("tokens_revoke", token, lambda c, name, id: c.tokens.revoke(id), cli="tokens revoke {id}"),
    "rotate the signing secret": Case("callbacks_rotate", nothing, lambda c, name, id: c.signing_secrets.rotate(overlap_s=0),
                                      cli="signing-secrets rotate --overlap 0s", is_unknown=True),
}
# fmt: on
# Workers send these or have tests of their own, or they concern the nodes or store nothing that a repeat could change.
NOT_CALLED = ("/v1/attempts", "/v1/claims", "/v1/queues/{queue}:claim", "/v1/workers", "/v1/broadcasts", "/v1/blobs", "/v1/session")
NOT_CALLED += ("/v1/cluster", "/v1/clock", "/v1/hold", "/v1/backups", "/v1/time-zones", "/v1/targets", "/v1/schedules:preview")


def test_every_route_that_changes_something_has_a_case():
    wanted = {route.operation_id for route in ROUTES if route.method != "GET" and not route.path.startswith(NOT_CALLED)}
    assert {case.operation for case in CASES.values()} == wanted


@pytest.fixture(scope="module")
def token_file(tmp_path_factory):
    path = tmp_path_factory.mktemp("token") / "token"
    path.touch(0o600)
    path.write_text(new_token())
    return path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, token_file):
    cluster = ClusterProcesses(
        tmp_path_factory.mktemp("cluster"), group_count=1, settings={"auth.mode": "token", "auth.admin_token_file": str(token_file)}
    )
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


@pytest.fixture
def proxy(token_file, monkeypatch):
    with lossy_proxy() as proxy:
        monkeypatch.setenv("WHEELSCHED_TOKEN_FILE", str(token_file))
        yield proxy


@pytest.fixture
def python(proxy):
    def send(case, name, id):
        try:
            case.python(client, name, id)
        except OutcomeUnknown:
            return "unknown"
        except Exception as error:
            return repr(error)
        return "done"

    with Client(proxy.url, backoff=Backoff(initial_s=0, cap_s=0), timeout_s=120) as client:
        yield send


@pytest.fixture
def typescript(proxy, tmp_path, monkeypatch):
    def send(case, name, id):
        print(json.dumps({"code": case.typescript, "name": name, "id": id}), file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    need_node()
    install_packed(tmp_path)
    monkeypatch.setenv("WHEELSCHED_URL", proxy.url)
    with subprocess.Popen(["node", "-e", TYPESCRIPT], cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield send
        process.kill()


@pytest.fixture
def cli(proxy, call, monkeypatch):
    def send(case, name, id):
        code, out, err = call(*shlex.split(case.cli.format(name=name, id=id)), "--json")
        return "done" if code == 0 else "unknown" if f'"{OutcomeUnknown.code}"' in out + err else out + err

    monkeypatch.setenv("WHEELSCHED_URL", proxy.url)
    return send


def state_of(c, case, name):
    """Return all that the case's change could alter. Only the passing of time can alter what is left out."""
    kind = case.operation.partition("_")[0]
    if kind == "callbacks":
        return c.signing_secrets.get("example.com")[0]
    if kind == "tokens":
        return [(each.token_id, each.expires_at) for each in c.tokens.list(limit=1_000).items]
    if case.operation.startswith(ON_JOBS):
        return [(job.job_id, job.version, job.fire_at, job.next_attempt_at) for job in c.jobs.iterate(queue=name)]
    try:
        found = json.loads(c.request("GET", f"/v1/{kind}/{name}"))
    except NotFound:
        return None
    if found.get("deleting"):
        return None
    return {field: found.get(field) for field in ("name", "version", "updated_at", "settings", "pause")}


def leader_for(case, c):
    """Return the node that leads the group which the case changes, or any node while that group is between two leaders."""
    is_meta = not case.operation.startswith((*ON_JOBS, "schedules"))
    (group,) = (group for group in json.loads(c.request("GET", "/v1/cluster"))["groups"] if (group["group"] == "meta") == is_meta)
    return group["leader"] or "n1"


def faults_of(case, send, proxy, c):
    name, after_loss, faults = next(NAMES), [], []
    id = case.prepare(c, name)
    before = state_of(c, case, name)

    def on_loss():
        if all(state == before for state in after_loss) and state_of(c, case, name) != before:
            case.meanwhile(c, name)
        after_loss.append(state_of(c, case, name))

    def on_repeat():
        if (state := state_of(c, case, name)) != after_loss[-1]:
            faults.append(f"the repeat changed {after_loss[-1]} into {state}")

    proxy.lost, proxy.on_loss, proxy.on_repeat = set(), on_loss, on_repeat
    if (ending := send(case, name, id)) != ("unknown" if case.is_unknown else "done"):
        faults.append(f"the call ended with {ending}")
    if not after_loss or after_loss[-1] == before or after_loss[-1] != state_of(c, case, name):
        faults.append(f"{before} became {after_loss}, and then {state_of(c, case, name)}")
    return faults


@pytest.mark.parametrize("client", ["python", "typescript", "cli"])
def test_each_call_takes_effect_once_at_the_leader_and_through_followers(client, cluster, proxy, request):
    send, faults = request.getfixturevalue(client), {}
    with Client(cluster.nodes["n1"].url) as c:
        for title, case in CASES.items():
            for is_direct in (True, False) if getattr(case, client) else ():
                leader = leader_for(case, c)
                proxy.ports = [port for name, port in cluster.http_ports.items() if (name == leader) == is_direct]
                if found := faults_of(case, send, proxy, c):
                    faults[title, "leader" if is_direct else "followers"] = found
    assert not faults, "\n".join(f"{where}: {found}" for where, found in faults.items())
