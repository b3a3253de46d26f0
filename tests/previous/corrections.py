"""The only tests of a release that today's code may fail. Each entry names a wrong result, and lists the tests that expected it.

A better default or a new name is no reason for an entry. A Python test is written `FILE::NAME`, and a TypeScript test by its title.
"""

CORRECTIONS = {
    "f177655f": {
        "Nodes that started with clocks far ahead of their data deleted finished jobs at once, even if the clocks were wrong.": [
            "test_recorded_data.py::test_three_nodes[0-directory]",
            "test_recorded_data.py::test_three_nodes[7-directory]",
        ],
        "With --overdue, a tenant's check did not read its quota, so it passed while new jobs were rejected.": [
            "test_check_rules.py::test_the_option_costs_no_request_for_an_empty_queue"
        ],
        "The daily sweep deleted a shared store's unreferenced blobs at once, even on a node that had lost its data.": [
            "test_blobs.py::test_a_blob_is_kept_until_the_last_job_that_names_it_is_purged",
            "test_blobs.py::test_each_job_of_a_batch_without_keys_keeps_its_blob",
            "test_blobs.py::test_a_change_a_discard_and_the_end_of_a_schedule_let_go",
            "test_blobs.py::test_a_flow_keeps_the_blobs_of_tasks_that_have_not_started",
            "test_blobs.py::test_the_sweep_asks_every_leader_and_deletes_nothing_without_one",
            "test_blobs.py::test_a_store_out_of_reach_refuses_what_needs_it_and_postpones_the_sweep",
            "test_mixed_stories.py::test_in_the_end_every_job_is_in_the_archive_and_every_blob_is_gone",
            "test_object_storage.py::test_no_exception_from_a_store_stops_a_background_task",
        ],
        "A script that ran `jobs copy --payload` in a terminal waited at a prompt, although it had finished in 0.7.0.": [
            "test_repair_commands.py::test_a_terminal_asks_before_a_copy_drops_a_field"
        ],
        "`jobs create --from` counted jobs that already existed as created.": [
            "test_cli_bulk.py::test_a_file_of_jobs_that_breaks_off_tells_the_key_to_go_on_with"
        ],
    },
    "ce998c4c": {
        "A crontab worker gave no warning about a line that would not run because it was paused.": [
            "test_crontab_identity.py::test_an_unedited_file_keeps_its_schedules_beside_a_worker_of_the_last_release"
        ]
    },
    "66ac82d8": {
        "A result that fits the payload limit as plain text was dropped once a codec had encoded it.": [
            "test_codec.py::test_a_result_that_cannot_be_encoded_or_is_then_too_large_costs_only_that_result"
        ]
    },
    "0e3c9c55": {
        "An optional field that was null got 400, so a Go worker's success with a nil error was lost.": [
            'test_api.py::test_a_bad_completion_is_told_its_fault[{"outcome":"succeeded","error":null}-400-/error]',
            "test_api.py::test_bad_settings_are_told_their_fault[body5-/lease_s]",
            "test_api.py::test_what_is_wrong_is_refused_with_its_place_on_every_path",
            "test_api.py::test_what_is_wrong_with_a_graph_is_pointed_at",
            "test_api.py::test_an_invalid_key_is_rejected[None]",
            "test_outbox.py::test_the_outbox_rejects_the_jobs_that_the_server_rejects_and_makes_the_same_of_the_rest",
            "test_fuzz_schema.py::test_answers_are_as_documented_whatever_is_sent",
        ],
        "A step whose result had a masked secret made its job DEAD after the work was done, although it had succeeded in 0.4.0.": [
            "test_steps.py::test_a_masked_secret_is_an_error_that_is_not_retried"
        ],
    },
    "7d1717f1": {},
    # Release 0.4.0 promises the opposite of each of these, so no code can pass the tests of both.
    "7bbb9fb4": {
        "Callbacks that reached a failing handler used no attempt, so it ran more than max_attempts times.": [
            "test_callback_processes.py::test_a_node_that_stops_gives_back_what_it_broke_off",
            "test_callback_processes.py::test_call_command_and_metric_tell_of_a_target_that_refuses_and_comes_back",
            "test_targets.py::test_an_endpoint_that_hangs_until_the_deadline_kills_no_job_either",
            "test_targets.py::test_a_broken_url_does_not_hold_up_the_others_of_its_host",
            "test_targets.py::test_failed_probes_are_recorded_without_the_response_body",
            "test_targets.py::test_a_failed_probe_or_trial_call_does_not_meet_the_start_deadline",
        ],
        "A job's log showed records that the application's log handlers drop.": [
            "test_checkpoints_and_logs.py::test_a_flood_of_log_lines_leaves_the_worker_and_the_node_with_bounded_memory",
            "test_checkpoints_and_logs.py::test_an_acknowledged_job_is_dead_when_its_pool_process_dies_and_keeps_its_last_lines",
            "test_steps_and_logs.py::test_the_log_has_what_the_application_s_filters_let_through",
        ],
        "A long log or a full quota made the node reject an outcome or a checkpoint, so finished work was repeated.": [
            "test_checkpoints_and_logs.py::test_input_beyond_a_limit_is_rejected_and_nothing_is_stored",
            "test_checkpoints_and_logs.py::test_a_tenant_whose_storage_is_full_cannot_add_to_it_but_can_finish_its_jobs",
        ],
        "A Celery task without a priority did not keep the place that its old broker gave it.": [
            "test_celery_transport.py::test_priorities_keep_the_order_of_the_old_broker"
        ],
        "Idle tasks kept their metrics for ever, and used up the limit on series.": [
            "test_task_view.py::test_a_deleted_queue_takes_its_tasks_and_their_metrics_along"
        ],
        "No result was wrong: these expect a limit that 0.4.0 changed, or the absence of something that it added.": [
            "test_api.py::test_a_bad_field_is_named_alone_and_in_a_batch[fields25-/timeout_s-above 43200]",
            "test_checkpoints_and_logs.py::test_a_long_log_keeps_its_first_and_last_lines_and_counts_the_rest",
            "test_blobs.py::test_without_a_store_calls_name_the_setting",
            "test_commands.py::test_version_and_doctor_speak_json",
        ],
    },
}

# These have a race in the test itself. Today's suite has each with the same assertions, and without the race.
RACES = [
    "test_celery.py::test_a_cold_shutdown_returns_only_tasks_that_may_run_again",
    "test_deadlines.py::test_a_request_that_never_got_a_connection_was_not_accepted",
]
