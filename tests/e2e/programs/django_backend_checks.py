"""Tests of the Tasks API's backend for Django's own runner. `test_django_backend.py` runs them in the example, with two databases."""

import io
import pickle
import uuid
from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module
from importlib.util import find_spec
from unittest.mock import patch

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from django.utils import timezone
from shop.tasks import ship, task

from wheelsched.client import RetryPolicy
from wheelsched.core.errors import RunAtTooFar
from wheelsched.django import Backend, app, create_on_commit
from wheelsched.django.backend import register_handlers
from wheelsched.django.conf import get_client
from wheelsched.django.models import OutboxRow
from wheelsched.django.outbox import get_outbox
from wheelsched.outbox import Relay
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App

APIS = [name for name in ("django.tasks", "django_tasks") if find_spec(name)]
SIGNALS = [import_module(f"{name}.signals") for name in APIS]
EXCEPTIONS = [import_module(f"{name}.exceptions") for name in APIS]
DOES_NOT_EXIST = tuple(module.TaskResultDoesNotExist for module in EXCEPTIONS)
INVALID_TASK = tuple(getattr(module, "InvalidTask", None) or module.InvalidTaskError for module in EXCEPTIONS)
OURS = {"BACKEND": "wheelsched.django.Backend"}
CODEC = settings.WHEELSCHED.get("CODEC")


def with_options(**options):
    return override_settings(TASKS={"default": OURS | {"OPTIONS": options}})


def with_outboxes(*aliases):
    return override_settings(WHEELSCHED=settings.WHEELSCHED | {"OUTBOX_DATABASES": aliases})


@task
def echo(value):
    return value


@task(takes_context=True)
def describe_context(context):
    return [context.task_result.id, context.task_result.enqueued_at.isoformat()]


@contextmanager
def rolled_back(using="default"):
    with transaction.atomic(using=using):
        yield
        transaction.set_rollback(True, using=using)


class WithNode:
    databases = frozenset({"default", "orders"})

    def setUp(self):
        self.node = self.enterContext(SyncTestNode(settings={"cluster": {"group_count": 1}}))

    def add_hook(self, kind, hook):
        self.addCleanup(getattr(app._hooks, kind).remove, getattr(app, kind)(hook))

    def run_tasks(self):
        return [end.result for end in self.node.work_off()]

    def finish(self, result):
        self.node.work_off()
        result.refresh()
        return result


class Transactions(WithNode, TransactionTestCase):
    def test_a_task_runs_if_and_only_if_its_transaction_commits(self):
        with rolled_back():
            lost = echo.enqueue("rolled back")
        with transaction.atomic():
            echo.enqueue("committed")
            with rolled_back():
                echo.enqueue("rolled back to a savepoint")
            self.assertEqual(list(get_client().jobs.iterate()), [])
        self.assertEqual(self.run_tasks(), ["committed"])
        self.assertRaises(DOES_NOT_EXIST, echo.get_result, lost.id)

    def test_a_task_joins_the_transaction_of_a_second_database(self):
        with rolled_back("orders"):
            echo.enqueue("rolled back")
        with transaction.atomic(using="orders"):
            result = echo.enqueue("committed")
        self.assertEqual((echo.get_result(result.id).args, OutboxRow.objects.using("orders").count()), (["committed"], 1))
        self.assertEqual(self.run_tasks(), ["committed"])

    def test_a_task_joins_a_transaction_without_autocommit(self):
        transaction.set_autocommit(False, using="orders")
        try:
            echo.enqueue("rolled back")
        finally:
            transaction.rollback(using="orders")
            transaction.set_autocommit(True, using="orders")
        self.assertEqual(self.run_tasks(), [])

    def test_of_two_transactions_a_task_joins_the_one_that_is_listed_first(self):
        for aliases in (("default", "orders"), ("orders", "default")):
            with with_outboxes(*aliases), transaction.atomic(), rolled_back("orders"):
                echo.enqueue(aliases[0])
        self.assertEqual(self.run_tasks(), ["default"])

    def test_a_transaction_in_a_database_without_an_outbox_is_rejected(self):
        with with_outboxes("default"), transaction.atomic(using="orders"):
            for enqueue in (echo.enqueue, ship.delay_on_commit):
                self.assertRaisesRegex(ImproperlyConfigured, "'orders'.*OUTBOX_DATABASES", enqueue, 1)
            ship.options(using="default").delay_on_commit(1)
        self.assertEqual(len(self.node.jobs()), 1)

    def test_a_function_joins_the_transaction_of_a_second_database(self):
        with rolled_back("orders"):
            ship.delay_on_commit(1)
            create_on_commit(ship.new(2))
            with app.running_eagerly(), patch.object(ship.task, "handler", side_effect=AssertionError):
                ship.delay_on_commit(3)
        self.assertEqual(self.node.jobs(), [])

    def test_of_two_transactions_a_function_joins_the_default_one(self):
        with with_outboxes("orders", "default"), transaction.atomic(), rolled_back("orders"):
            ship.delay_on_commit(1)
        self.node.assert_created(ship, count=1)

    def test_a_job_cannot_be_enqueued_at_once_in_a_transaction(self):
        for alias in self.databases:
            with transaction.atomic(using=alias):
                for enqueue, remedy in (
                    (ship.delay, "delay_on_commit"),
                    (ship.task.create_blocking, "create_on_commit"),
                    (ship.fan_out_blocking, "transaction.on_commit"),
                ):
                    self.assertRaisesRegex(transaction.TransactionManagementError, f"'{alias}'.*{remedy}", enqueue, 1)
                transaction.on_commit(lambda: ship.delay(2), using=alias)
                get_client().jobs.create_many([ship.new(3)])
        self.node.assert_created(ship, count=4)

    def test_a_commit_callback_enqueues_while_another_databases_transaction_is_open(self):
        def enqueue():
            with transaction.atomic():  # A transaction that begins in the callback still counts.
                self.assertRaisesRegex(transaction.TransactionManagementError, "'default'", ship.delay, 1)
            ship.delay(2)
            ship.delay_on_commit(3)

        with with_outboxes("default"), transaction.atomic(using="orders"):  # ATOMIC_REQUESTS nests two databases like this.
            with transaction.atomic():
                transaction.on_commit(enqueue)
            self.assertRaisesRegex(transaction.TransactionManagementError, "'orders'", ship.delay, 4)
        self.node.assert_created(ship, count=2)

    def test_a_job_cannot_be_cancelled_by_a_transaction_that_may_roll_back(self):
        ship.options(job_key="k", delay_s=60).delay(1)
        with rolled_back("default"):
            self.assertRaisesRegex(transaction.TransactionManagementError, "rollback.*on_commit", ship.task.cancel_blocking, job_key="k")
        self.node.assert_created(ship, status="SCHEDULED")
        with transaction.atomic():
            transaction.on_commit(lambda: ship.task.cancel_blocking(job_key="k"))
        self.node.assert_created(ship, status="CANCELLED")

    def test_without_autocommit_a_job_can_be_enqueued_at_once_only_after_the_commit(self):
        transaction.set_autocommit(False)
        try:
            ship.delay_on_commit(1)
            self.assertRaises(transaction.TransactionManagementError, ship.delay, 2)
            transaction.commit()
            ship.delay(3)
        finally:
            transaction.set_autocommit(True)
        self.node.assert_created(ship, count=2)

    def test_a_task_that_has_opted_out_ignores_the_transaction(self):
        with with_options(outbox=False), rolled_back():
            echo.enqueue(1)
        self.assertEqual(self.run_tasks(), [1])


class Results(WithNode, TestCase):
    def test_a_result_is_the_same_before_and_after_the_relay(self):
        later = timezone.now() + timedelta(hours=1)
        result = echo.using(run_after=later, priority=5).enqueue(value="a secret")
        self.assertEqual("a secret" in OutboxRow.objects.get().body, CODEC is None)
        for row_count in (1, 0):
            self.assertEqual(OutboxRow.objects.count(), row_count)
            found = echo.get_result(result.id)
            self.assertEqual((found.id, found.status, found.kwargs), (result.id, "READY", {"value": "a secret"}))
            self.assertEqual((found.enqueued_at, found.task.run_after, found.task.priority), (result.enqueued_at, later, 5))
            self.assertEqual(self.run_tasks(), [])
        self.node.advance(s=3601)
        self.assertEqual((self.finish(result).status, result.return_value, result.attempts), ("SUCCESSFUL", "a secret", 1))

    def test_a_task_sees_the_id_and_the_time_that_its_caller_got(self):
        before = timezone.now()
        result = describe_context.enqueue()
        self.assertTrue(before <= (enqueued_at := result.enqueued_at) <= timezone.now())
        self.assertEqual(self.finish(result).return_value[0], result.id)
        self.assertEqual(type(enqueued_at).fromisoformat(result.return_value[1]), enqueued_at)

    async def test_the_async_methods_work(self):
        result = await echo.aenqueue(1)
        self.assertEqual((await echo.aget_result(result.id)).args, [1])

    def test_a_result_outlives_the_option(self):
        result = self.finish(echo.enqueue(1))
        with with_options(outbox=False):
            self.assertEqual(echo.get_result(result.id).return_value, 1)
            result = self.finish(echo.enqueue(2))
        self.assertEqual(echo.get_result(result.id).return_value, 2)

    def test_a_rejected_row_is_a_failed_task_until_it_is_retried(self):
        result = echo.enqueue(1)
        body = OutboxRow.objects.get().body
        OutboxRow.objects.update(body=body[:-1] + ',"run_at":"2999-01-01T00:00:00Z"}')
        Relay(get_outbox("default")).flush()
        result.refresh()
        self.assertEqual((result.status, result.errors[0].exception_class.__name__), ("FAILED", "TaskFailed"))
        self.assertIn("run-at-too-far", result.errors[0].traceback)
        OutboxRow.objects.update(body=body)
        get_outbox("default").retry_rejected()
        self.assertEqual((self.finish(result).status, result.errors), ("SUCCESSFUL", []))

    def test_a_rows_arguments_are_read_through_the_apps_hooks(self):
        def decode(job):
            job.replace_payload({**job.payload, "args": [2]})
            yield

        self.add_hook("around", decode)
        app._hooks.replacing.append(decode)
        self.addCleanup(app._hooks.replacing.clear)
        result = echo.enqueue(1)
        self.assertEqual((echo.get_result(result.id).args, self.finish(result).return_value), ([2], 2))

    def test_a_rows_arguments_are_read_from_a_hooks_blob(self):
        self.add_hook("on_enqueue", lambda job: job.replace(payload=None, payload_ref=get_client().put_blob(job.payload_raw)))
        result = echo.enqueue(1)
        self.assertEqual((echo.get_result(result.id).args, self.finish(result).return_value), ([1], 1))

    def test_a_hooks_idempotency_key_still_makes_a_task_unique(self):
        self.add_hook("on_enqueue", lambda job: job.replace(idempotency_key="once"))
        first, second = echo.enqueue(1), echo.enqueue(1)
        self.assertLess(abs(echo.get_result(first.id).enqueued_at - timezone.now()), timedelta(hours=1))
        Relay(get_outbox("default"), get_client()).flush()  # Like a worker's relay, this one has the codec.
        self.assertEqual((first.id, self.run_tasks(), self.finish(second).return_value), (second.id, [1], 1))

    def test_large_arguments_have_the_outboxs_limit(self):
        self.assertEqual(self.finish(echo.enqueue("x" * 500_000)).args, ["x" * 500_000])
        self.assertRaisesRegex(ValueError, "the outbox allows", echo.enqueue, "x" * 1_100_000)

    def test_the_transaction_of_a_test_does_not_keep_a_job_from_being_enqueued_at_once(self):
        with with_outboxes("default"):
            ship.delay(1)
            echo.enqueue(1)
        with transaction.atomic():
            self.assertRaises(transaction.TransactionManagementError, ship.delay, 2)

    def test_waiting_jobs_run_after_their_task_has_become_a_function(self):
        for outbox in (False, True):
            with with_options(outbox=outbox):
                echo.enqueue(1)
                echo.using(run_after=timezone.now() + timedelta(minutes=1)).enqueue(value=2)
        changed = App(codec=CODEC)
        changed.function("default")(echo.func)
        register_handlers(changed, ["default"])
        self.node.advance(s=600)
        self.assertEqual(sorted(end.result for end in self.node.work_off(changed)), [1, 1, 2, 2])


class Mistakes(WithNode, TestCase):
    def test_the_command_reports_rows_that_no_worker_has_relayed(self):
        def run():
            call_command("wheelsched", "outbox", stdout=(out := io.StringIO()), stderr=(err := io.StringIO()))
            return out.getvalue(), err.getvalue()

        for number in range(4):
            echo.enqueue(number)
        self.assertEqual(run(), (listing := "default: no rejected rows\norders: no rejected rows\n", ""))
        old = list(OutboxRow.objects.values_list("id", flat=True))[:3]
        OutboxRow.objects.filter(id__in=old).update(created_at=timezone.now() - timedelta(hours=1))
        self.assertEqual(run()[0], listing)
        OutboxRow.objects.filter(id=old[0]).update(error="rejected")
        self.assertRegex(run()[1], r"^default: rows that have waited for more than 60 s: 2; .*--no-outbox.*\n$")
        self.assertEqual((Relay(get_outbox("default"), get_client()).flush(), run()[1]), (3, ""))

    def test_the_option_names_the_missing_application(self):
        result = echo.enqueue(1)
        with self.modify_settings(INSTALLED_APPS={"remove": "wheelsched.django"}):
            self.assertRaisesRegex(ImproperlyConfigured, "INSTALLED_APPS", echo.enqueue, 2)
            self.assertRaisesRegex(ImproperlyConfigured, "INSTALLED_APPS", echo.get_result, result.id)
        self.assertEqual(self.run_tasks(), [1])


class EachApi(WithNode, TestCase):
    @contextmanager
    def assert_raises_all(self, *classes):
        with self.assertRaises(classes) as caught:
            yield
        for error in (caught.exception, pickle.loads(pickle.dumps(caught.exception))):
            self.assertEqual([kind for kind in classes if not isinstance(error, kind)], [])

    def test_each_signal_is_sent_once_with_the_results_id(self):
        seen = []

        def note(signal, task_result, **_):
            seen.append((signal, task_result.id))

        signals = [getattr(module, name) for name in ("task_enqueued", "task_started", "task_finished") for module in SIGNALS]
        for signal in signals:
            signal.connect(note)
        result = self.finish(echo.enqueue(1))
        self.assertEqual(seen, [(signal, result.id) for signal in signals])

    def test_an_unknown_id_has_no_result(self):
        for result_id in ("", "outbox_", "outbox_" + "0" * 32, "job_" + "0" * 32):
            with self.assert_raises_all(*DOES_NOT_EXIST):
                echo.get_result(result_id)

    def test_an_id_that_is_not_a_string_has_no_result(self):
        for result_id in (123, uuid.UUID(int=1), ["job"]):
            with self.assert_raises_all(*DOES_NOT_EXIST, TypeError):
                echo.get_result(result_id)

    def test_an_unknown_queue_is_an_invalid_task(self):
        with self.assert_raises_all(*INVALID_TASK):
            echo.using(queue_name="unknown")

    def test_a_time_that_is_too_far_ahead_is_an_invalid_task(self):
        for outbox in (False, True):
            with with_options(outbox=outbox):
                echo.using(run_after=timezone.now() + timedelta(days=365)).enqueue(1)
                with self.assert_raises_all(*INVALID_TASK, RunAtTooFar):
                    echo.using(run_after=timezone.now() + timedelta(days=400)).enqueue(1)
        self.node.assert_created("default", count=2)


class Checks(SimpleTestCase):
    def warnings_of(self, **backends):
        with override_settings(TASKS=backends):
            found = checks.run_checks()
        self.assertEqual([message for message in found if message.is_serious()], [])
        return [f"{message.id}: {message.msg}" for message in found]

    def test_aliases_with_their_own_queues_pass(self):
        dummy = {"BACKEND": f"{APIS[0]}.backends.dummy.DummyBackend"}
        self.assertEqual(self.warnings_of(dummy=dummy, default=OURS, mail=OURS | {"QUEUES": ["mail"]}), [])

    def test_a_shared_queue_is_reported_by_the_check_and_by_the_worker(self):
        problem = "TASKS['default'] and TASKS['mail'] both have the queue 'default'; each alias needs its own QUEUES"
        self.assertEqual(self.warnings_of(default=OURS, mail=OURS), [f"wheelsched.W003: {problem}"])
        with override_settings(TASKS={"default": OURS, "mail": OURS}), self.assertRaisesMessage(ImproperlyConfigured, problem):
            register_handlers(App(), ["default", "mail"])

    def test_an_invalid_queue_is_reported(self):
        for queues, problem in ((["my mail"], "W002.*my mail.*contains"), (["mail", 1], "W001.*must be a string")):
            (warning,) = self.warnings_of(default=OURS | {"QUEUES": queues})
            self.assertRegex(warning, problem)

    def test_an_outbox_that_no_worker_relays_is_reported(self):
        with with_outboxes():
            with override_settings(TASKS={"default": OURS}):
                self.assertEqual([(message.id, message.is_serious()) for message in checks.run_checks()], [("wheelsched.E004", True)])
            self.assertEqual(self.warnings_of(default=OURS | {"OPTIONS": {"outbox": False}}), [])

    def test_a_key_that_the_backend_ignores_is_reported(self):
        for key, value in (("outbox", True), ("OPTION", {"outbox": True}), ("ENQUEUE_ON_COMMIT", True)):
            (warning,) = self.warnings_of(default=OURS | {key: value})
            self.assertRegex(warning, f"W005.*ignores the key '{key}'.*OPTIONS")

    def test_an_option_that_would_fail_every_enqueue_is_reported(self):
        for options, problem in (
            ({"retry": {"max_atempts": 3}}, "did you mean max_attempts"),
            ({"retry": {"max_attempts": 0}}, "max_attempts"),
            ({"retry": 3}, "retry"),
            ({"retry": {"delays_s": [5], "factor": 2}}, "cannot be combined"),
            ({"timeout_s": "5"}, "timeout_s"),
            ({"timeout_s": -1}, "timeout_s"),
            ({"dead_retention_s": -1}, "dead_retention_s"),
        ):
            (warning,) = self.warnings_of(default=OURS | {"OPTIONS": options})
            self.assertRegex(warning, f"W006.*{problem}")

    def test_valid_options_pass(self):
        listed = {"delays_s": (5, timedelta(minutes=1))}
        for retry in ({"max_attempts": 3, "initial_backoff_s": timedelta(seconds=1)}, RetryPolicy(max_attempts=3), listed, None):
            options = {"retry": retry, "timeout_s": timedelta(minutes=1), "retention_s": 0, "processes": True, "outbox": True}
            self.assertEqual(self.warnings_of(default=OURS | {"QUEUES": ["default"], "OPTIONS": options}), [])

    def test_the_backend_reports_for_itself_if_our_application_is_not_installed(self):
        with override_settings(TASKS={"default": OURS, "mail": OURS}), patch("django.apps.apps.is_installed", return_value=False):
            self.assertEqual([message.id for message in Backend("mail", OURS).check()], ["wheelsched.W003", "wheelsched.E004"])

    def test_the_option_takes_only_a_boolean(self):
        with self.assertRaisesMessage(ImproperlyConfigured, "outbox='orders'; it must be True or False"):
            Backend("default", {"OPTIONS": {"outbox": "orders"}})
