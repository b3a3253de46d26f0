"""Tests of `wheelsched.django` for Django's own runner. `test_examples.py` copies this file into the example project and runs it there."""

import asyncio
import io
import os
import sys
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from importlib import import_module
from unittest.mock import patch

import django
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from django.utils import timezone
from shop.models import Order
from shop.tasks import ask_for_review, count_orders, ship

from wheelsched.django import Backend, app, client, create_on_commit, worker
from wheelsched.django.conf import get_client, install_defaults, read_settings
from wheelsched.django.models import OutboxRow
from wheelsched.django.outbox import get_outbox
from wheelsched.outbox import Relay
from wheelsched.testing import SyncTestNode, perform, perform_batch
from wheelsched.worker import App, ResultUnavailable, Retry, current_job

API = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
tasks, exceptions, signals = (import_module(API + name) for name in ("", ".exceptions", ".signals"))


@tasks.task
def divide(dividend, divisor=1):
    return dividend / divisor


def divide_and_round(dividend, divisor=1, digits=2):
    return round(dividend / divisor, digits)


@tasks.task
async def count_all():
    return await Order.objects.acount()


@tasks.task(takes_context=True)
def succeed_at_second_attempt(context):
    if context.attempt == 1:
        raise Retry(after_s=5)
    return [context.attempt, context.task_result.id]


@tasks.task
def repeat(count):
    return "x" * count


@tasks.task
def leave():
    sys.exit(3)


@tasks.task(takes_context=True)
def describe_context(context):
    result = context.task_result
    return [result.enqueued_at.timestamp(), result.task.run_after and result.task.run_after.timestamp(), result.worker_ids]


@tasks.task
def place_order():
    Order.objects.create()
    return timezone.now()


@tasks.task
def order_in_steps(is_atomic_outside):
    with transaction.atomic() if is_atomic_outside else nullcontext():
        Order.objects.create()
        current_job().step_blocking("read", Order.objects.count)
        for name in ("first", "second"):
            current_job().step_blocking(name, transaction.atomic(lambda: Order.objects.create().pk))


@tasks.task
def order_in_a_loop(commits):
    place = transaction.atomic(lambda: Order.objects.create() and not commits and job.save_checkpoint_blocking(position))
    job = current_job()
    for position in range(job.checkpoint or 0, 2):
        place()
        with transaction.atomic():
            Order.objects.count()
            job.save_checkpoint_blocking(position)


class WithNode:
    def setUp(self):
        self.node = self.enterContext(SyncTestNode())


class Steps(WithNode, TransactionTestCase):
    def test_a_step_is_saved_unless_it_leaves_a_write_uncommitted(self):
        check_steps(self)


def check_steps(test):
    order_in_steps.enqueue(False)
    order_in_a_loop.enqueue(True)
    test.assertEqual([end.status for end in test.node.work_off()], ["SUCCEEDED"] * 2)
    for task, argument, checkpoint in ((order_in_steps, True, {"steps": {"read": 6}}), (order_in_a_loop, False, None)):
        task.enqueue(argument)
        with test.assertLogs(API, "ERROR"):
            (end,) = test.node.work_off()
        test.assertEqual((end.status, end.error["type"], end.job.checkpoint), ("DEAD", "CheckpointNotSaved", checkpoint))
        test.assertIn("Django database 'default'", end.error["message"])


@override_settings(TASKS={"default": {"BACKEND": "wheelsched.django.Backend", "OPTIONS": {"outbox": False}}})
class TasksApi(WithNode, TestCase):
    def finish(self, result):
        self.node.work_off(app)
        result.refresh()
        return result

    def test_a_result_follows_its_job(self):
        result = divide.enqueue(6, divisor=4)
        self.assertEqual((result.status, result.attempts, divide.get_result(result.id).kwargs), ("READY", 0, {"divisor": 4}))
        self.finish(result)
        self.assertEqual((result.status, result.return_value, result.worker_ids, result.errors), ("SUCCESSFUL", 1.5, ["test"], []))
        self.assertTrue(result.enqueued_at <= result.started_at <= result.finished_at)

    def test_an_async_task_sees_the_tests_transaction(self):
        Order.objects.create()
        self.assertEqual(self.finish(count_all.enqueue()).return_value, 1)

    async def test_the_async_methods_work(self):
        result = await divide.aenqueue(1)
        self.assertEqual((await divide.aget_result(result.id)).args, [1])

    def test_an_exception_fails_the_task_at_once_and_is_signalled(self):
        seen = []

        def note(signal, task_result, **_):
            seen.append(task_result.status)

        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(note)
        with self.assertLogs(API, "ERROR"):
            result = self.finish(divide.enqueue(1, 0))
        self.assertEqual((result.status, seen), ("FAILED", ["READY", "RUNNING", "FAILED"]))
        self.assertEqual([error.exception_class for error in result.errors], [ZeroDivisionError])
        self.assertIn("dividend / divisor", result.errors[0].traceback)

    def test_the_retry_option_retries_an_exception(self):
        retrying = {"default": {"BACKEND": "wheelsched.django.Backend", "OPTIONS": {"retry": {"max_attempts": 2}}}}
        with override_settings(TASKS=retrying), self.assertLogs(API, "ERROR"):
            result = self.finish(divide.enqueue(1, 0))
            self.node.advance(s=600)
            self.assertEqual((self.finish(result).status, result.attempts, len(result.errors)), ("FAILED", 2, 2))

    def test_a_task_may_ask_for_a_retry_and_sees_its_context(self):
        result = self.finish(succeed_at_second_attempt.enqueue())
        self.assertEqual(result.status, "READY")
        self.node.advance(s=5)
        self.assertEqual(self.finish(result).return_value, [2, result.id])

    def test_run_after_and_priority_reach_the_job(self):
        result = divide.using(run_after=timezone.now() + timedelta(hours=1), priority=-3).enqueue(1)
        self.node.assert_created("default", priority="bulk", status="SCHEDULED")
        self.node.assert_created("default", labels=dict.fromkeys(("task", "django.task"), divide.module_path))
        self.node.advance(s=3600)
        self.assertEqual((self.finish(result).status, divide.get_result(result.id).task.priority), ("SUCCESSFUL", -3))

    def test_a_large_return_value_is_kept(self):
        result = self.finish(repeat.enqueue(70_000))
        self.assertEqual(result.status, "SUCCESSFUL")
        self.assertEqual(len(result.return_value), 70_000)

    def test_a_return_value_that_is_not_json_does_not_repeat_the_task(self):
        with override_settings(TASKS={"default": {"BACKEND": "wheelsched.django.Backend", "OPTIONS": {"retry": {"max_attempts": 4}}}}):
            result = self.finish(place_order.enqueue())
            self.node.advance(s=600)
            self.assertEqual((self.finish(result).status, Order.objects.count()), ("SUCCESSFUL", 1))
        with self.assertRaisesRegex(ResultUnavailable, "not JSON"):
            _ = result.return_value

    def test_the_task_of_an_unknown_application_waits_for_a_newer_worker(self):
        get_client().jobs.create("default", {"task": "loyalty.tasks.award", "args": [], "kwargs": {}})
        self.assertEqual([(end.status, end.uses_attempt) for end in self.node.work_off()], [("RETRYING", False)])

    def test_the_apps_hooks_change_a_tasks_job(self):
        self.addCleanup(app._hooks.on_enqueue.remove, app.on_enqueue(lambda job: job.replace(payload={**job.payload, "args": [6, 4]})))
        result = divide.enqueue(1, 1)
        self.assertEqual((self.finish(result).return_value, divide.get_result(result.id).args), (1.5, [6, 4]))

    def test_the_end_of_an_atomic_block_counts_as_a_steps_commit_in_a_test_case(self):
        check_steps(self)

    def test_a_task_that_exits_fails_at_once(self):
        with self.assertLogs(API, "ERROR"):  # Django logs when it receives task_finished
            result = self.finish(leave.enqueue())
        self.assertEqual((result.status, [error.exception_class for error in result.errors]), ("FAILED", [SystemExit]))

    def test_the_context_and_the_result_have_the_tasks_times_and_worker(self):
        before = timezone.now()
        plain, deferred = describe_context.enqueue(), describe_context.using(run_after=(later := before + timedelta(hours=1))).enqueue()
        after = timezone.now()
        self.node.advance(s=3601)
        self.assertEqual(self.finish(plain).return_value, [plain.enqueued_at.timestamp(), None, [app._worker_name]])
        enqueued_at, run_after, _ = self.finish(deferred).return_value
        self.assertTrue(before.timestamp() <= enqueued_at <= after.timestamp())
        self.assertEqual((run_after, describe_context.get_result(deferred.id).task.run_after), (later.timestamp(), later))

    def test_a_cancelled_job_has_failed(self):
        result = divide.enqueue(1)
        get_client().jobs.cancel(result.id)
        self.assertEqual((self.finish(result).status, result.errors[0].exception_class.__name__), ("FAILED", "TaskFailed"))

    def test_other_ids_have_no_result(self):
        for other in ("", "nonsense", "job_" + "0" * 32, ship.delay(1).job_id):
            with self.assertRaises(exceptions.TaskResultDoesNotExist):
                divide.get_result(other)

    def test_wrong_arguments_are_rejected_when_enqueued(self):
        with self.assertRaisesRegex(TypeError, "count_orders.*'email'"):
            count_orders.enqueue()

    def test_a_call_with_a_surplus_argument_waits_for_a_worker_that_takes_it(self):
        get_client().jobs.create("default", {"task": divide.module_path, "args": [6], "kwargs": {"digits": 1}})
        self.assertEqual([end.status for end in self.node.work_off()], ["RETRYING"])
        self.node.advance(s=60)
        with patch(divide.module_path, replace(divide, func=divide_and_round)):
            self.assertEqual([end.result for end in self.node.work_off()], [6.0])

    def test_a_payload_can_name_only_a_task_of_the_project(self):
        for path in ("os.getpid", "this.s", "shop.models.Order"):
            get_client().jobs.create("default", {"task": path, "args": [], "kwargs": {}})
        get_client().jobs.create("default", [os.getpid()])
        self.assertEqual([end.status for end in self.node.work_off()], ["DEAD"] * 4)
        self.assertNotIn("this", sys.modules)


class WithoutNode(TestCase):
    def setUp(self):
        self.call = {"args": [Order.objects.create(email="ada").pk]}

    async def test_perform_shares_the_transaction_of_an_async_test(self):
        self.assertIsNone((await perform(ship, self.call)).exception)
        self.assertEqual((await perform(ask_for_review, self.call)).result, "asked ada")
        self.assertTrue((await Order.objects.aget()).shipped)

    def test_perform_shares_the_transaction_under_asyncio_run(self):
        self.assertIsNone(asyncio.run(perform(ship, self.call)).exception)
        self.assertEqual(asyncio.run(perform(ask_for_review, self.call)).result, "asked ada")
        self.assertTrue(Order.objects.get().shipped)
        self.assertFalse(connection.allow_thread_sharing)

    def test_perform_batch_shares_the_transaction(self):
        @App().batch("orders", max_size=2)
        def place(jobs):
            Order.objects.bulk_create(Order(email=job.payload) for job in jobs)

        self.assertEqual([end.exception for end in asyncio.run(perform_batch(place, ["bob", "eve"]))], [None, None])
        self.assertEqual(Order.objects.count(), 3)

    def test_eager_mode_runs_a_django_task_in_place(self):
        with app.running_eagerly():
            for result in (count_orders.enqueue("ada"), count_all.enqueue()):
                result.refresh()
                self.assertEqual((result.status, result.return_value), ("SUCCESSFUL", 1))
            with self.assertRaises(ZeroDivisionError), self.assertLogs(API, "ERROR"):
                divide.enqueue(1, 0)
        self.assertFalse(OutboxRow.objects.exists())


class Outboxes(WithNode, TransactionTestCase):
    def test_only_committed_rows_are_relayed_and_keys_keep_their_order(self):
        with transaction.atomic():
            create_on_commit(*(ship.options(job_key="k", on_conflict="replace", delay_s=60).new(n) for n in range(3)))
            with transaction.atomic():
                ship.delay_on_commit(9)
                transaction.set_rollback(True)
        self.node.assert_created(ship, count=3)
        self.node.assert_created(ship.new(2), status="SCHEDULED")
        self.assertFalse(OutboxRow.objects.exists())

    def test_the_command_lists_and_retries_rejected_rows(self):
        def run(*arguments):
            call_command("wheelsched", "outbox", *arguments, stdout=(out := io.StringIO()))
            return out.getvalue()

        ship.delay_on_commit(1)
        OutboxRow.objects.update(body='{"queue": "shipping", "run_at": "2999-01-01T00:00:00Z"}')
        ship.delay_on_commit(2)
        self.assertEqual(Relay(get_outbox("default")).flush(), 1)
        self.assertIn("run-at-too-far", run())
        self.assertEqual((run("--retry"), run()), ("default: rows to retry: 1\n", "default: no rejected rows\n"))

    def test_a_function_is_enqueued_or_run_eagerly_only_after_the_commit(self):
        for eager in (False, True):
            own = App(eager=eager)

            @own.function
            async def place(email: str):
                await Order.objects.acreate(email=email)

            for email, is_rolled_back in (("no", True), ("yes", False)):
                with transaction.atomic():
                    place.delay_on_commit(email)
                    self.assertFalse(Order.objects.exists())
                    transaction.set_rollback(is_rolled_back)
            self.assertEqual(len(self.node.work_off(own)), not eager)
            self.assertEqual([order.email for order in Order.objects.all()], ["yes"])
            Order.objects.all().delete()

    def test_the_exported_client_is_the_configured_one_and_does_not_wait_for_the_commit(self):
        self.assertIs(client, get_client())
        with transaction.atomic():
            client.jobs.create_many([ship.new(7)])
            transaction.set_rollback(True)
        self.node.assert_created(ship.new(7), count=1)

    def test_a_database_without_a_relay_is_rejected(self):
        with self.assertRaisesRegex(ImproperlyConfigured, "OUTBOX_DATABASES"):
            ship.options(using="other").delay_on_commit(1)

    def test_plain_start_and_stop_hooks_can_use_the_orm(self):
        hooks = replace(worker.load_project()._hooks, on_start=[Order.objects.create], on_stop=[Order.objects.create])
        asyncio.run(hooks.start())
        asyncio.run(hooks.stop())
        self.assertEqual((Order.objects.count(), os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")), (2, None))

    def test_an_async_handler_leaves_no_connection_open(self):
        ask_for_review.delay(Order.objects.create().pk)
        self.assertEqual([end.status for end in self.node.work_off()], ["SUCCEEDED"])
        self.assertTrue(connection.vendor == "sqlite" or connection.connection is None)


class Configuration(SimpleTestCase):
    def test_mistakes_in_the_settings_are_named(self):
        for wrong, message in [({"SLOT": 1}, "'SLOT'.*SLOTS"), ({"OUTBOX_DATABASES": "default"}, "list of aliases"), ([], "dictionary")]:
            with override_settings(WHEELSCHED=wrong), self.assertRaisesRegex(ImproperlyConfigured, message):
                read_settings()
        for wrong, message in [({"OPTIONS": {"retries": 1}}, "'retries'"), ({"QUEUES": []}, "must list its QUEUES")]:
            with self.assertRaisesRegex(ImproperlyConfigured, message):
                Backend("default", wrong)

    def test_a_cron_task_without_a_zone_gets_that_of_the_setting_or_else_the_projects(self):
        self.addCleanup(install_defaults)
        for given, zone in [({}, "Asia/Tokyo"), ({"TIME_ZONE": "Europe/Berlin"}, "Europe/Berlin"), ({"TIME_ZONE": "UTC"}, None)]:
            with override_settings(TIME_ZONE="Asia/Tokyo", WHEELSCHED=given):
                install_defaults()
                self.assertEqual(App().task("daily", cron="30 9 * * *")(lambda job: None).schedule.time_zone, zone)

    def test_a_second_app_with_handlers_has_to_be_chosen(self):
        own = App()
        own.task("own")(lambda job: None)
        with patch("shop.tasks.own", own, create=True):
            with self.assertRaisesRegex(ImproperlyConfigured, "wheelsched.django:app, shop.tasks:own"):
                worker.load_project.__wrapped__()
            with override_settings(WHEELSCHED={"APP": "shop.tasks:own"}):
                self.assertEqual(worker.load_project.__wrapped__().queues, ("own", "default"))
