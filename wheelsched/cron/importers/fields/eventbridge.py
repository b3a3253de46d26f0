"""What an import does with each field of an EventBridge rule or schedule, by the AWS API's models and the templates' references."""

from __future__ import annotations

from typing import Final

from wheelsched.cron.importers.fields.table import FieldTable, ignored, problem, translated

_FAN_OUT: Final = "remove it, and create several jobs in the handler"
_COMMON: Final = (
    translated("ScheduleExpression", "`cron` or `every_s`, and its years become `start_at` and `end_at`. `at(...)` is a problem."),
    translated("State", "`paused`."),
)

RULE: Final = FieldTable(
    "A rule",
    translated("Name EventBusName", "The name is `bus.name`, without the default bus. The zone is UTC."),
    *_COMMON,
    translated("Targets", "One schedule for each."),
    translated("EventPattern", "A rule with only a pattern is skipped. One that also has a schedule is a problem."),
    translated("ManagedBy", "A rule that another service manages is skipped."),
    ignored("Arn CreatedBy Description ResponseMetadata RoleArn Tags", "Descriptions and permissions."),
)
SCHEDULE: Final = FieldTable(
    "A schedule",
    translated("Name GroupName", "The name is `group.name`, without the default group."),
    *_COMMON,
    translated("ScheduleExpressionTimezone", "`time_zone`, UTC by default."),
    translated("StartDate EndDate CreationDate", "`start_at` and `end_at`. A rate counts from its start, or else from its creation."),
    translated("FlexibleTimeWindow", "`timing`, with the class `flexible`."),
    translated("Target", "The queue and the payload."),
    ignored("ActionAfterCompletion", "A schedule that has ended is kept, and does nothing."),
    ignored("Arn Description KmsKeyArn LastModificationDate ResponseMetadata", "Descriptions and encryption."),
)
TARGET: Final = FieldTable(
    "A target",
    translated(
        "Arn",
        "The payload's `target`, and the queue is the target's name. A Lambda function gets three attempts, one and two minutes apart, "
        "of up to 15 minutes. Any other target gets one, with no time limit.",
    ),
    translated("Id", "The end of the name, if a rule has several targets."),
    translated("Input", "The payload's `input`, without the values of variables for ECS, Batch, CodeBuild or an `aws-sdk` target."),
    translated("BatchParameters EcsParameters", "See the next table."),
    problem(
        "InputPath InputTransformer",
        "it builds the input from each event, and a schedule's payload is constant",
        "replace it with Input; a handler finds the time in the job's scheduled_for",
        harmless=("$",),
    ),
    ignored("RetryPolicy DeadLetterConfig", "They concern handing the event over, and never repeat a target that has started."),
    ignored(
        "AppSyncParameters EventBridgeParameters EventBridgePutEventsV2Parameters EventBridgePutRawEventsParameters HttpParameters "
        "KinesisParameters RedshiftDataParameters RunCommandParameters SageMakerPipelineParameters SqsParameters",
        "Details of the call. They are left out of the payload, with a warning.",
    ),
    ignored("RoleArn", "Permissions."),
)
TASK: Final = FieldTable(
    "BatchParameters and EcsParameters",
    translated("RetryStrategy", "`Attempts` is `max_attempts`."),
    problem("ArrayProperties", "each run is a single job", _FAN_OUT),
    problem("TaskCount", "each run is a single job", _FAN_OUT, harmless=(1, "1")),
    ignored(
        "CapacityProviderStrategy EnableECSManagedTags EnableExecuteCommand Group JobDefinition JobName LaunchType NetworkConfiguration "
        "PlacementConstraints PlacementStrategies PlacementStrategy PlatformVersion PropagateTags ReferenceId TagList Tags "
        "TaskDefinitionArn",
        "What runs, and where. They are left out of the payload, with a warning.",
    ),
)
SAM_RULE: Final = FieldTable(
    "A Schedule event in SAM",
    translated("Schedule Name State Enabled Input", "As in a rule."),
    ignored("DeadLetterConfig Description RetryPolicy RoleArn RuleName Target", "As in a rule and its target."),
)
SAM_SCHEDULE: Final = FieldTable(
    "A ScheduleV2 event in SAM",
    translated(
        "ScheduleExpression ScheduleExpressionTimezone StartDate EndDate State FlexibleTimeWindow Name GroupName Input", "As in a schedule."
    ),
    ignored("DeadLetterConfig Description KmsKeyArn OmitName PermissionsBoundary RetryPolicy RoleArn", "As in a schedule and its target."),
)
SERVERLESS_SCHEDULE: Final = FieldTable(
    "A schedule event in the Serverless Framework",
    translated("rate method timezone name enabled input inputPath inputTransformer", "As in a rule, or with `scheduler` in a schedule."),
    ignored("description role roleArn", "Descriptions and permissions."),
)
SERVERLESS_RULE: Final = FieldTable(
    "An eventBridge event in the Serverless Framework",
    translated("schedule pattern eventBus name enabled input inputPath inputTransformer", "As in a rule."),
    ignored("deadLetterQueueArn description retryPolicy", "As in a rule and its target."),
)
# A function has many other properties, which do not concern its runs, so nothing is checked against this table.
FUNCTION: Final = FieldTable(
    "A Lambda function in the same template",
    translated("Timeout timeout", "`timeout_s`, also from `Globals` or `provider`. If the file does not settle it, it is 15 minutes."),
    translated("EventInvokeConfig maximumRetryAttempts", "The number of retries, also from an `AWS::Lambda::EventInvokeConfig`."),
    translated("ReservedConcurrentExecutions reservedConcurrency", "`max_concurrency`."),
)

TABLES: Final = (RULE, SCHEDULE, TARGET, TASK, SAM_RULE, SAM_SCHEDULE, SERVERLESS_SCHEDULE, SERVERLESS_RULE, FUNCTION)
