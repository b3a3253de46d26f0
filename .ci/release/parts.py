"""The parts of `make release-check`. To add one, add an entry to `PARTS`; `part.py` explains the fields.

A part fails after an hour, and shares the machine with two others, so divide one that takes more than 20 minutes by itself.
"""

from release.part import Part

PYTHON = "$VENV/bin/python"
MAKE = "make VENV=$VENV"
PYTEST = f"{PYTHON} -m pytest -q --durations=5"
PYTEST_PARALLEL = f"{PYTEST} -n 3 --dist loadgroup"
IN_FULL = "WHEELSCHED_TEST_ALL=1 WHEELSCHED_TEST_ZONES=1"
SOAK = f"{IN_FULL} {PYTEST} -m 'soak and not alone'"
BEYOND_CI = f"{IN_FULL} {PYTEST_PARALLEL} -m 'soak or sampled'"
SIM = f"{PYTHON} -m tests.sim"

CELERY = "tests/e2e/test_celery*.py"
RELEASES = "tests/e2e/test_{last_release,old_clusters,recorded_data,systemd_procedures,upgrade}.py"
FAULTS = "tests/e2e/test_{continuous_backup_chaos,crash,failover,flow_kills,long_poll}.py"
CLIENTS = "tests/e2e/test_generated_clients.py"
CALLBACKS = "tests/e2e/test_{apache,callback_credentials,callback_rewrites}.py"
OAUTH = "tests/e2e/test_{refused,revoked}_tokens.py"
NOTIFICATIONS = "tests/e2e/test_notifications.py"
CLOCKS = "tests/e2e/test_{restore_after_clock_step,rewinds,wrong_clocks}.py"
STORAGE = "tests/e2e/test_{continuous_backup_operations,disk_full,early_deletion,erase}.py"
COPIES = "tests/e2e/test_{bulk_copy,schedule_exports}.py"
MONTH = "tests/integration/diagnostics/test_check_month.py"
MEMBERSHIP = "tests/sim/test_membership_sim.py"
QUIET = "tests/sim/test_quiet.py"
HTTP_FUZZERS = "tests/e2e/test_fuzz_{schema,sockets}.py"
IN_PROCESS = "tests/{unit,contract,integration}"
BENCHMARKS = "tests/integration/benchmarks"

# What parts use. Packing the TypeScript SDK rewrites sdk/typescript/dist, and `apt-get update` does not wait for its lock.
TYPESCRIPT_BUILD, EXECUTABLE_BUILD, APT, POD_IMAGES = "sdk/typescript/dist", "build/bin", "apt", "the pods' images"
RELEASE_EXTRA = f"{MAKE} $VENV/.extra-release"
BINARY_EXTRAS = f"{MAKE} $VENV/.extra-{{binary,notify,otel}}"


def without(*paths: str) -> str:
    return f"$(printf -- '--ignore=%s ' {' '.join(paths)})"


def on_pods(name: str, summary: str, files: str) -> Part:
    command = f"{MAKE} pods-test ARGS='{files}'"
    uses = (POD_IMAGES, TYPESCRIPT_BUILD, APT)
    return Part(name, f"{summary} It needs root and micromamba.", command, uses=uses, prepare=RELEASE_EXTRA)


PARTS = [
    Part(
        "unit",
        "The further seeds, sizes and time zones of the unit and contract tests.",
        f"{BEYOND_CI} tests/{{unit,contract,public}}",
        prepare=f"{MAKE} $VENV/.extra-dev",
        protects_data=True,
    ),
    Part(
        "integration",
        "The further seeds and sizes of the integration tests.",
        f"{BEYOND_CI} tests/integration {without(BENCHMARKS, MONTH)}",
        protects_data=True,
    ),
    Part("check-month", "A simulated month of incidents, which the check must report.", f"{IN_FULL} {PYTEST} {MONTH}"),
    Part(
        "properties",
        "Thousands of examples for each property.",
        f"HYPOTHESIS_PROFILE=thorough {PYTEST_PARALLEL} -m hypothesis {IN_PROCESS}",
    ),
    Part(
        "latest",
        "The SDKs on the newest Python, Node.js and libraries, without the lock file. It needs micromamba.",
        ".ci/latest",
        uses=(TYPESCRIPT_BUILD,),
    ),
    Part(
        "oldest-libraries",
        "More tests with the oldest supported Celery and other libraries.",
        ".ci/previous-celery all; .ci/lowest-libraries",
    ),
    Part(
        "sanitizer",
        "The compiled modules under AddressSanitizer, with all the generated examples.",
        f"{IN_FULL} .ci/address-sanitizer",
        protects_data=True,
    ),
    Part(
        "simulations",
        "The simulators' tests with all their seeds.",
        f"{IN_FULL} {PYTEST_PARALLEL} tests/sim {without(MEMBERSHIP, QUIET)}",
        protects_data=True,
    ),
    Part(
        "quiet",
        "Thousands of single faults in a quiet cluster, after which a due job must start.",
        f"{IN_FULL} {PYTEST_PARALLEL} {QUIET}",
        protects_data=True,
    ),
    Part("membership", "New seeds of the membership simulation.", f"{IN_FULL} {PYTEST_PARALLEL} {MEMBERSHIP}", protects_data=True),
    Part("mutants", "Every planted bug, which the simulators must find.", f"{SIM} mutants", protects_data=True),
    Part("raft-mutants", "The same for the Raft core.", f"{SIM} raft-mutants", protects_data=True),
    Part("chaos", "A hundred faults against a real cluster.", f"{MAKE} chaos", protects_data=True),
    Part(
        "handlers",
        "More generated handlers, and every outcome of an attempt in a process pool.",
        f"{IN_FULL} {PYTEST_PARALLEL} tests/attempts",
    ),
    Part("celery", "The other pools, brokers and sizes of the Celery tests.", f"{SOAK} {CELERY}"),
    Part(
        "releases",
        "The recorded data of each format, and upgrades under load.",
        f"{IN_FULL} {PYTEST_PARALLEL} {RELEASES}",
        protects_data=True,
    ),
    Part(
        "faults",
        "Many more kills, hang-ups and broken links.",
        f"E2E_CRASH_ROUNDS=${{ROUNDS:-60}} E2E_HANGUP_ROUNDS=1000 E2E_WAITERS=1000 E2E_FLOW_KILLS=20 {IN_FULL} {PYTEST} {FAULTS}",
        alone=True,
        protects_data=True,
    ),
    Part("clients", "The generated Go and Java clients.", f"{IN_FULL} {PYTEST} {CLIENTS}"),
    Part("callbacks", "Large backlogs of callbacks, and a real Apache.", f"{SOAK} {CALLBACKS}", packages="apache2-bin"),
    Part("oauth", "Callbacks whose OAuth tokens are rejected or revoked.", f"{SOAK} {OAUTH}"),
    Part("notifications", "What the check reports through restarts and outages.", f"{SOAK} {NOTIFICATIONS}"),
    Part("clocks", "Clusters whose clocks were wrong, and their repairs.", f"{SOAK} {CLOCKS}", protects_data=True),
    Part("copies", "Large copies of jobs and exports of schedules.", f"{SOAK} {COPIES}"),
    Part("storage", "Full disks, backups, erasure and deletion by age.", f"{SOAK} {STORAGE}", protects_data=True),
    Part(
        "processes",
        "The remaining long tests of real processes, such as the console, crontabs and the cluster demo.",
        f"{SOAK} tests/e2e {without(CELERY, RELEASES, FAULTS, CLIENTS, CALLBACKS, OAUTH, NOTIFICATIONS, CLOCKS, COPIES, STORAGE)}",
        uses=(TYPESCRIPT_BUILD,),
        protects_data=True,
    ),
    Part(
        "alone",
        "The long tests that a busy machine would fail, such as Celery on a cluster.",
        f"{IN_FULL} {PYTEST} -m 'soak and alone' tests/e2e",
        alone=True,
    ),
    Part("drill", "The drill with a new seed.", f"{IN_FULL} {PYTEST} -m soak tests/drill", protects_data=True),
    Part(
        "zones",
        "The loss of a zone, which must lose no job.",
        f"{IN_FULL} {PYTEST} -m soak -k zones {BENCHMARKS}",
        alone=True,
        protects_data=True,
    ),
    Part(
        "fuzz-http",
        "Generated and damaged HTTP requests.",
        f"E2E_SCHEMA_EXAMPLES=100 E2E_SOCKET_ROUNDS=20000 {PYTEST_PARALLEL} {HTTP_FUZZERS}",
    ),
    Part(
        "fuzz",
        "Ten minutes of libFuzzer on the compiled parsers.",
        ".ci/address-sanitizer fuzz 10",
        prepare=f"{MAKE} $VENV/.extra-fuzz",
        packages="clang libclang-rt-dev",
    ),
    Part("cron-year", "A virtual year of schedules.", f"{SIM} cron-year"),
    Part("alerts", "The alerts in a real Prometheus. It needs root.", f"unshare -m {SIM} alerts"),
    Part(
        "executable",
        "The single executable. It needs root.",
        f"{IN_FULL} {MAKE} binary-test",
        uses=(EXECUTABLE_BUILD,),
        prepare=BINARY_EXTRAS,
    ),
    Part(
        "image",
        "The container image. It needs root and micromamba.",
        f"{MAKE} image-test",
        prepare=RELEASE_EXTRA,
        packages="buildah debootstrap",
    ),
    Part(
        "systemd",
        "The guides under a real systemd. It needs root, micromamba and /dev/fuse.",
        f"{MAKE} systemd-test",
        uses=(EXECUTABLE_BUILD,),
        prepare=BINARY_EXTRAS,
        packages="mmdebstrap",
    ),
    on_pods("pods-clients", "Clients and workloads on real pods.", "tests/pods/check_failover.py tests/pods/check_workloads.py"),
    on_pods("pods-procedures", "The Kubernetes guide's rollout, restore, upgrade and rollback.", "tests/pods/check_procedures.py"),
    on_pods("pods-members", "Scaling the cluster and replacing a volume.", "tests/pods/check_members.py"),
    on_pods("pods-guards", "The upgrades that the chart rejects.", "tests/pods/check_guards.py"),
    on_pods("pods-repairs", "The repairs of failed rollouts.", "tests/pods/check_repairs.py"),
    Part("windows", "A developer's work on Windows, under Wine.", f"{MAKE} windows-test", uses=(APT,), prepare=RELEASE_EXTRA),
    Part("macos", "The same work on Linux, without the calls that macOS lacks.", f"{IN_FULL} {PYTEST} tests/platforms"),
    Part("arm64", "The golden logs and a compiled node on arm64, under QEMU.", f"{MAKE} arm-test", uses=(APT,), prepare=RELEASE_EXTRA),
    Part(
        "may-stop",
        "A thousand faulty clusters, in which a node stops once --may-stop agrees.",
        f"{SIM} may-stop --seeds 1000",
        protects_data=True,
    ),
    Part(
        "celery-canvas",
        "Celery's own integration tests of chains, groups and chords.",
        ".ci/celery-applications celery t/integration/test_canvas.py",
    ),
    Part(
        "celery-suite",
        "Celery's other integration tests.",
        ".ci/celery-applications celery t/integration --ignore t/integration/test_canvas.py",
    ),
    Part("wagtail", "A stock Wagtail site on the Django backend's outbox, with PostgreSQL.", ".ci/wagtail"),
    Part(
        "node-frameworks",
        "The examples for Express, Fastify, NestJS, Next.js and Jest, built for production.",
        ".ci/node-frameworks",
        uses=(TYPESCRIPT_BUILD,),
    ),
    Part("airflow", "An Airflow DAG, while each node of three is frozen.", ".ci/celery-applications airflow"),
    # These check the benchmarks' scripts, so they run before measuring.
    Part(
        "load-benchmarks",
        "The benchmarks of backlogs, faults and heavy neighbours, at a tiny size.",
        f"{IN_FULL} {PYTEST} -m 'soak and load_benchmark' {BENCHMARKS}",
        alone=True,
        by_default=False,
    ),
    Part(
        "instructions",
        "The benchmarks that count instructions, at a tiny size.",
        f"{IN_FULL} {PYTEST_PARALLEL} -m 'soak and instruction_benchmark' {BENCHMARKS}",
        packages="valgrind",
        by_default=False,
    ),
    Part(
        "benchmarks",
        "The remaining benchmarks at a tiny size.",
        f"{IN_FULL} {PYTEST} -m 'soak and not (load_benchmark or instruction_benchmark)' {BENCHMARKS}",
        alone=True,
        prepare=f"{MAKE} benchmarks/peers/node_modules/.installed",
        by_default=False,
    ),
]
