"""Runs Airflow or Celery's own integration tests, after `.ci/celery-applications` has installed them in a folder."""

import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from tests.harness.celery_workers import ROOT, broker_url, frozen, guide_block, running_redis, running_script
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeProcess

TASK_COUNT = 8
DAG = f"""
from airflow.sdk import DAG, task

with DAG("shop", is_paused_upon_creation=False):
    for number in range({TASK_COUNT}):
        task(lambda: None, task_id=f"task{{number}}")()
"""
START_AIRFLOW = """
airflow db migrate
airflow dags reserialize
airflow api-server --host 127.0.0.1 &
until curl -sf http://127.0.0.1:8080/api/v2/version; do sleep 1; done
airflow celery worker --concurrency 2 --skip-serve-logs &
airflow scheduler --skip-serve-logs &
for round in 0 1 2 3; do
  until [ -e round-$round ]; do sleep 0.1; done
  airflow dags trigger shop
done
wait
"""
# The first of these is for RabbitMQ, and expects to fail on Redis. The others fail in the same run with Redis as the broker.
FAILING_ON_REDIS = (
    "test_canvas.py::test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication",
    "test_mem_leak_in_exception_handling.py::test_mem_leak_unhandled_exceptions",
    "test_redis_backend.py::test_pubsub_subscribe_churn_while_draining",
    "test_redis_backend.py::test_pubsub_reentrant_cancel_from_finalizer",
    "test_tasks.py::test_trace_log_arguments",
    "test_worker.py::test_pidbox_reset_after_repeated_control_errors",
)


def run_celery(folder, *arguments):
    node = NodeProcess(folder / "node")
    try:
        with running_redis(port=6379):  # Some of the tests know no other port. This process has a network of its own.
            variables = {"TEST_BROKER": broker_url(node.start()), "TEST_BACKEND": "redis://127.0.0.1", "PYTHONPATH": f"{folder}:{ROOT}"}
            variables |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "C_FORCE_ROOT": "1"}
            variables["CELERY_CONFIG_MODULE"] = "wheelsched.celery"  # One test starts a worker without an application.
            command = [sys.executable, "-m", "pytest", "-p", "wheelsched.celery", "-p", "celery.contrib.pytest", "--timeout", "300"]
            command += [f"--deselect=t/integration/{name}" for name in FAILING_ON_REDIS]
            command += ["--ignore", "t/integration/test_backend.py", *(arguments or ["t/integration"])]  # That file tests only Azure.
            return subprocess.call(command, cwd=folder, env=os.environ | variables)
    finally:
        node.kill()


def run_airflow(folder):
    """Run the DAG on a whole cluster, and then once while each node is frozen."""
    (folder / "dags").mkdir()
    (folder / "dags/shop.py").write_text(DAG)
    variables = {
        "PATH": f"{folder}/venv/bin:{os.environ['PATH']}",
        "AIRFLOW_HOME": str(folder),
        "AIRFLOW__CORE__EXECUTOR": "CeleryExecutor",
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": "60",  # Its own API server is slow to warm up on a busy machine.
        "AIRFLOW__CELERY__RESULT_BACKEND": f"db+sqlite:///{folder}/results.db",
    }

    def play(number):
        (folder / f"round-{number}").touch()
        for _ in range(600):
            time.sleep(1)
            assert airflow.poll() is None, "Airflow has exited"
            with closing(sqlite3.connect(folder / "airflow.db", timeout=60)) as db:
                if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'task_instance'").fetchone():
                    states = [state for (state,) in db.execute("SELECT state FROM task_instance")]
                    assert "failed" not in states, states
                    if states.count("success") == TASK_COUNT * (number + 1):
                        print(f"round {number}: all {len(states)} tasks so far have succeeded", flush=True)
                        return
        raise TimeoutError(f"round {number} did not finish")

    cluster = ClusterProcesses(folder / "cluster")
    try:
        cluster.start()
        url = broker_url(*(node.url for node in cluster.nodes.values()))
        with running_script(guide_block("Airflow", f"'{url}'") + START_AIRFLOW, folder, **variables) as airflow:
            play(0)
            for number, node in enumerate(cluster.nodes.values(), 1):
                with frozen(node.signal):
                    play(number)
                node.kill()  # After a long stall, it may exit by itself.
                node.spawn()
                cluster.wait_ready()
    finally:
        cluster.kill()


if __name__ == "__main__":
    sys.exit({"airflow": run_airflow, "celery": run_celery}[sys.argv[2]](Path(sys.argv[1]), *sys.argv[3:]))
