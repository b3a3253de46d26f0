"""What an import does with each field of a Kubernetes CronJob, by the API's `batch/v1` and `core/v1` schemas."""

from __future__ import annotations

from typing import Final

from wheelsched.cron.importers.fields.table import FieldTable, ignored, problem, translated

_FAN_OUT: Final = "remove it, and create several jobs in the handler"
_IN_HANDLER: Final = "remove it, and make that decision in the handler"

CRONJOB: Final = FieldTable(
    "CronJob",
    translated("apiVersion kind spec", "Only the kind `CronJob` is imported."),
    translated("metadata", "The name is `namespace.name`, and the labels are kept. `@every` counts from `creationTimestamp`."),
    translated("status", "`@every` counts from `lastScheduleTime`, if there is one."),
)
SPEC: Final = FieldTable(
    "spec",
    translated("schedule", "`cron` or `every_s`."),
    translated("timeZone", "`time_zone`. Without it, a cron expression follows the controller's machine, and needs `--zone`."),
    translated("startingDeadlineSeconds", "`missed_runs.starting_deadline_s`. After an outage, only the latest run starts."),
    translated("concurrencyPolicy", "`overlap`. `Forbid` delays a run instead of dropping it, so it becomes `buffer_one`."),
    translated("suspend", "`paused`."),
    translated("jobTemplate", "`job_template`, for the queue `kubernetes`."),
    ignored("successfulJobsHistoryLimit failedJobsHistoryLimit", "How many finished Jobs are kept."),
)
TEMPLATE: Final = FieldTable(
    "spec.jobTemplate and its spec.template",
    translated("spec", "See the next two tables."),
    ignored("metadata", "The labels and annotations of Jobs and pods."),
)
JOB: Final = FieldTable(
    "The Job's spec",
    translated("template", "The payload."),
    translated("backoffLimit", "That many retries, 6 by default and at most 99. The delay doubles from 10 seconds to 6 minutes."),
    translated(
        "activeDeadlineSeconds",
        "`timeout_s`. It limits each attempt and not their sum, but retries whose delays alone would exceed it are dropped.",
    ),
    problem("completions parallelism", "each run is a single job", _FAN_OUT, harmless=(1,)),
    problem("backoffLimitPerIndex maxFailedIndexes successPolicy", "a run has no indexed pods", _FAN_OUT),
    problem("podFailurePolicy", "retries cannot depend on a pod's exit code or condition", _IN_HANDLER),
    problem("suspend", "each Job waits until something resumes it", "remove it, or suspend the CronJob instead", harmless=(False,)),
    problem("managedBy", "another controller decides how the Job runs", "remove it", harmless=("kubernetes.io/job-controller",)),
    ignored("completionMode manualSelector selector podReplacementPolicy scheduling", "How pods are named, found, replaced and placed."),
    ignored("ttlSecondsAfterFinished", "How long a finished Job is kept."),
)
POD: Final = FieldTable(
    "The pod's spec",
    translated("containers initContainers", "The payload describes one container, or has the list `containers`, and `init_containers`."),
    translated("activeDeadlineSeconds", "`timeout_s`, if it is below the Job's. Without either, there is no time limit."),
    translated("restartPolicy", "`Never` and `OnFailure` both retry up to `backoffLimit`."),
    problem("schedulingGates", "each pod waits until something removes its gates", _IN_HANDLER),
    ignored(
        "affinity evictionResponders nodeName nodeSelector os overhead preemptionPolicy priority priorityClassName resourceClaims "
        "resources runtimeClassName schedulerName schedulingGroup tolerations topologySpreadConstraints workloadRef",
        "Where a pod runs. A job runs on a worker of its queue.",
    ),
    ignored(
        "automountServiceAccountToken dnsConfig dnsPolicy enableServiceLinks ephemeralContainers hostAliases hostIPC hostNetwork hostPID "
        "hostUsers hostname hostnameOverride imagePullSecrets readinessGates securityContext serviceAccount serviceAccountName "
        "setHostnameAsFQDN shareProcessNamespace subdomain terminationGracePeriodSeconds volumes",
        "The pod's surroundings, which the worker must provide.",
    ),
)
CONTAINER: Final = FieldTable(
    "A container",
    translated("name image command args", "The payload's `container`, `image`, `command` and `args`."),
    translated("env", "The payload's `variables` has the names. The values are not stored, so set them on the worker."),
    problem("livenessProbe startupProbe", "a failed probe stops the container", "replace it with activeDeadlineSeconds, or remove it"),
    problem("restartPolicy restartPolicyRules", "one container cannot be restarted on its own", "remove it"),
    ignored(
        "envFrom imagePullPolicy lifecycle ports readinessProbe resizePolicy resources securityContext stdin stdinOnce "
        "terminationMessagePath terminationMessagePolicy tty volumeDevices volumeMounts workingDir",
        "The container's surroundings, which the worker must provide.",
    ),
)

TABLES: Final = (CRONJOB, SPEC, TEMPLATE, JOB, POD, CONTAINER)
