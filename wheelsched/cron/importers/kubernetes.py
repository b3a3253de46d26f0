"""Import Kubernetes CronJobs from YAML or JSON, including several documents or a list (`kubectl get cronjobs -A -o yaml`).

The controller's behaviour is preserved. `backoffLimit` counts retries (6 by default), and the backoff grows from 10 s to 6 minutes. After
an outage only the latest missed run starts (our default). Without `activeDeadlineSeconds` a job has no time limit (`timeout_s` is the
maximum). The controller's cron library (robfig/cron 3, `ParseStandard`) differs from crontab(5) in one rule; see `translate`.
"""

from __future__ import annotations

import re
from typing import Any, Final

from wheelsched import cron
from wheelsched.core import exact_json
from wheelsched.core.json_documents import LineTrackingDict
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.cron.dialect_translation import extended_readings, split_zone
from wheelsched.cron.expression import MACROS
from wheelsched.cron.importers.cron_fields import DAY, FIELDS, WEEKDAY, CronFieldItem, CronFieldKind, check_plain, items_of, translated
from wheelsched.cron.importers.kubernetes_manifest_reader import KubernetesObject, check_keys, manifests, placeholder_in
from wheelsched.cron.importers.plan import (
    ImportEntryRejected,
    ImportPlan,
    ImportPlanBuilder,
    ImportSettings,
    ScheduleToImport,
    capped_attempts,
    capped_timeout,
)
from wheelsched.cron.importers.typed_fields import JsonFieldReader, quoted

DEFAULT_QUEUE: Final = "kubernetes"
# `Forbid` delays a run instead of dropping it: the controller starts the latest one as soon as the previous run ends, if
# `startingDeadlineSeconds` allows (`syncCronJob` in `cronjob_controllerv2.go`).
_OVERLAPS: Final = {"Allow": "allow", "Forbid": "buffer_one", "Replace": "replace"}
_BACKOFF_LIMIT_DEFAULT: Final = 6
_SPEC: Final = ("schedule", "timeZone", "startingDeadlineSeconds", "concurrencyPolicy", "suspend", "jobTemplate")
_JOB_SPEC: Final = ("template", "backoffLimit", "activeDeadlineSeconds", "completions", "parallelism")
# These only say how long Kubernetes keeps finished Jobs.
_HOUSEKEEPING: Final = ("successfulJobsHistoryLimit", "failedJobsHistoryLimit", "ttlSecondsAfterFinished")
# What a pod may need besides its command. A warning names these, so that the first run does not fail unexpectedly.
_POD_EXTRAS: Final = (
    "initContainers",
    "volumes",
    "serviceAccountName",
    "nodeSelector",
    "affinity",
    "tolerations",
    "securityContext",
    "imagePullSecrets",
)
_CONTAINER_EXTRAS: Final = ("envFrom", "volumeMounts", "resources", "securityContext", "workingDir", "lifecycle")


def read_kubernetes(text: str, settings: ImportSettings) -> ImportPlan:
    """Convert the Kubernetes CronJobs in `text` into a plan of schedules to import.

    Raise `InvalidRequest`, with the line number, if the text is neither YAML nor JSON.
    """
    collector = ImportPlanBuilder("k8s-cronjob", settings)
    for manifest in manifests(text):
        with collector.entry(manifest.place):
            _add(collector, manifest)
    return collector.plan()


def _add(collector: ImportPlanBuilder, manifest: KubernetesObject) -> None:
    top = JsonFieldReader.of(manifest.value, "")
    check_keys(top.value, deep=False)
    if manifest.kind != "CronJob":
        _skip(collector, manifest, top)
        return
    metadata = top.members("metadata")
    check_keys(metadata.value, deep=False)
    name, namespace = metadata.needed_text("name"), metadata.text("namespace")
    _check_rendered(manifest, metadata.where("name"), name)
    _check_rendered(manifest, metadata.where("namespace"), namespace)
    place = f"{manifest.place} ({namespace}/{name})" if namespace else f"{manifest.place} ({name})"
    collector.identify(collector.full_name(f"{namespace}.{name}" if namespace else name), place=place)
    check_keys(top.value, deep=True)
    spec = top.members("spec")
    for member in ("schedule", "timeZone", "concurrencyPolicy"):
        _check_rendered(manifest, spec.where(member), spec.get(member))
    if found := manifest.unrendered(spec.value):
        raise ImportEntryRejected(f"spec has the placeholder {found}", manifest.render_remedy(found))
    collector.add(_planned(collector, place, spec, metadata, name, namespace))


def _check_rendered(manifest: KubernetesObject, path: str, value: Any) -> None:
    if found := placeholder_in(value):
        raise ImportEntryRejected(f"{path} has the placeholder {found}", manifest.render_remedy(found))


def _skip(collector: ImportPlanBuilder, manifest: KubernetesObject, top: JsonFieldReader) -> None:
    """Skip a Kubernetes object that is not a CronJob, with a note. Raise `ImportEntryRejected` instead if it seems to have a schedule."""
    if manifest.kind is None and re.search("(?i)schedule|cron", exact_json.write(top.value)):
        raise ImportEntryRejected(
            "it has no kind, so it is not a manifest", "import the output of kubectl get cronjobs -A -o yaml, or of helm template"
        )
    spec = top.get("spec")
    if isinstance(spec, dict) and spec.keys() & {"schedule", "schedules", "jobTemplate"}:
        raise ImportEntryRejected(
            f"kind {quoted(manifest.kind)} has a schedule, but only kind CronJob is imported", "create the schedule manually"
        )
    collector.skip(manifest.place, f"skipped kind {quoted(manifest.kind)}", "only CronJobs have a schedule")


def _check_members(members: JsonFieldReader, known: tuple[str, ...], warnings: list[str]) -> None:
    """Check one object of a CronJob manifest for fields that are not in `known`.

    Raise `ImportEntryRejected` for a misspelling of a known field, because its author expects it to take effect. List the other fields that
    are not imported in a warning.
    """
    others = members.others(*known, *_HOUSEKEEPING)
    spellings = {name.lower(): name for name in known}
    for name in others:
        if meant := spellings.get(re.sub("[-_]", "", name).lower()):
            raise ImportEntryRejected(f"{members.where(name)} is not a field that Kubernetes knows", f"write {meant}, or remove it")
    if others:
        warnings.append(f"not imported: {', '.join(map(members.where, others))}")


def _planned(
    collector: ImportPlanBuilder, place: str, spec: JsonFieldReader, metadata: JsonFieldReader, name: str, namespace: str | None
) -> ScheduleToImport:
    warnings: list[str] = []
    source = spec.needed_text("schedule")
    zone, rest = _zone_of(collector, spec, source, warnings)
    timing = _time(rest, warnings)
    job = spec.members("jobTemplate").members("spec")
    _check_members(spec, _SPEC, warnings)
    _check_members(spec.members("jobTemplate"), ("metadata", "spec"), warnings)
    _check_members(job, _JOB_SPEC, warnings)
    template: dict[str, Any] = {"queue": collector.queue_or(DEFAULT_QUEUE)}
    template["payload"] = _payload(job, name, namespace, warnings)
    template |= _limits(job, warnings)
    own = {"cronjob": name} | ({"namespace": namespace} if namespace else {})
    labels = {key: value for key, value in _labels(metadata.members("labels")).items() if key not in own}
    template["labels"] = own | labels
    deadline_s = spec.count("startingDeadlineSeconds")
    if timing.every_s is not None:
        warnings.append("@every counts from the CronJob's creation, but every_s counts from the import")
    return ScheduleToImport(
        name=collector.full_name(f"{namespace}.{name}" if namespace else name),
        place=place,
        source=source,
        source_name=f"{namespace}/{name}" if namespace else name,
        cron=timing.cron,
        every_s=timing.every_s,
        time_zone=zone,
        job_template=template,
        missed_runs=None if deadline_s is None else {"policy": "run_latest", "starting_deadline_s": deadline_s},
        overlap=_overlap(spec),
        paused=spec.flag("suspend"),
        warnings=tuple(warnings),
    )


def _labels(labels: JsonFieldReader) -> dict[str, str]:
    """Return labels as strings, exactly as they were typed. For example, an unquoted `1.10` stays "1.10" and does not become "1.1"."""
    written = labels.value.written if isinstance(labels.value, LineTrackingDict) else {}
    found = {}
    for key, value in labels.value.items():
        if isinstance(value, dict | list):
            raise ImportEntryRejected(f"{labels.where(key)} is {quoted(value)}, not a string", "quote it at the source")
        found[key] = value if isinstance(value, str) else "" if value is None else written.get(key) or exact_json.write(value)
    return found


def _zone_of(collector: ImportPlanBuilder, spec: JsonFieldReader, source: str, warnings: list[str]) -> tuple[str, str]:
    """Return a CronJob's time zone, and its cron expression `source` without any `TZ=` or `CRON_TZ=` prefix."""
    named = spec.text("timeZone")
    zone, rest = split_zone(source)
    if zone is not None:
        prefix = source.split()[0]
        if named is not None and named != zone:
            raise ImportEntryRejected(f"spec.schedule begins with {prefix} and spec.timeZone is {named}", "remove one of them")
        warnings.append(f"the schedule contains the time zone ({prefix}), which Kubernetes does not officially support")
        return zone, rest
    assumed = "CronJobs without timeZone follow the clock of kube-controller-manager; UTC is assumed"
    return collector.zone_or_default(named, "all documents", assumed), rest


def _time(text: str, warnings: list[str]) -> cron.CronTranslation:
    if not text.startswith("@"):
        return cron.CronTranslation(translate(text, warnings))
    if text in MACROS or text.startswith("@every "):
        return cron.translate(text)
    raise ImportEntryRejected(f"spec.schedule {text!r} is not a known macro", f"use one of {', '.join(sorted(MACROS))} or @every 1h30m")


def translate(text: str, warnings: list[str]) -> str:
    """Translate a Kubernetes cron expression, as the robfig/cron library reads it, into our syntax.

    Both dialects run on dates that match either day field, unless one of those fields is a wildcard, in which case both must match. They
    disagree on what a wildcard is. For robfig/cron, it is a field with the item `*` or `?`, so `*/2` is not one. For Vixie cron and for us,
    it is any field that begins with `*`.

    So in Kubernetes, `0 0 */2 * MON` runs on every odd day and on every Monday. It translates to `0 0 1-31/2 * MON`.
    """
    parts = text.split()
    if len(parts) != 5:
        # Kubernetes rejects these, so there is no behaviour to keep. Only a text with a single exact meaning is translated.
        readings = extended_readings(parts)
        if len(readings) != 1 or readings[0].lost:
            remedy = "; ".join(map(str, readings)) or "write minute, hour, day, month and weekday"
            raise ImportEntryRejected(
                f"spec.schedule {text!r} has {len(parts)} {'fields, not five' if len(parts) > 5 else 'of five fields'}", remedy
            )
        warnings.append(f"Kubernetes rejects {len(parts)} fields; dropped {readings[0].dropped} of {text}")
        parts = readings[0].cron.split()
    return " ".join(_field(kind, translated(kind, part, warnings)) for kind, part in zip(FIELDS, parts, strict=True))


def _field(kind: CronFieldKind, text: str) -> str:
    items = [_plain(item) for item in items_of(kind, text, "Kubernetes")]
    for item in items:
        check_plain(kind, item)
    if kind not in (DAY, WEEKDAY):
        return ",".join(item.text for item in items)
    if any(item.first == "*" and item.step in (None, "1") for item in items):
        return "*"
    return ",".join(f"{kind.low}-{kind.high}/{item.step}" if item.first == "*" else item.text for item in items)


def _plain(item: CronFieldItem) -> CronFieldItem:
    """Return the item with `?` replaced by `*`."""
    if item.first != "?":
        return item
    return CronFieldItem(item.text.replace("?", "*", 1), "*", item.last, item.step)


def _overlap(spec: JsonFieldReader) -> str | None:
    policy = spec.text("concurrencyPolicy")
    if policy is None or policy == "Allow":
        return None
    if policy not in _OVERLAPS:
        raise ImportEntryRejected(f"spec.concurrencyPolicy {policy!r} is unknown", f"use one of {', '.join(_OVERLAPS)}")
    return _OVERLAPS[policy]


def _limits(job: JsonFieldReader, warnings: list[str]) -> dict[str, Any]:
    limit = job.count("backoffLimit")
    attempts, description = capped_attempts(_BACKOFF_LIMIT_DEFAULT if limit is None else limit)
    warnings += description
    deadline_s = job.number("activeDeadlineSeconds")
    if deadline_s is not None and deadline_s <= 0:
        raise ImportEntryRejected(f"jobTemplate.spec.activeDeadlineSeconds is {deadline_s:g}", "write a number above 0")
    timeout_s, description = capped_timeout(TIMEOUT_S_LONG if deadline_s is None else deadline_s)
    warnings += description
    if deadline_s is not None and attempts > 1:
        warnings.append("activeDeadlineSeconds limits all attempts together, but timeout_s limits each attempt")
    for name in ("completions", "parallelism"):
        if (job.count(name) or 1) > 1:
            warnings.append(f"{name} {job.count(name)} is not imported: each run is one job; create several in the handler, or use a flow")
    return {"retry": {"max_attempts": attempts, "initial_backoff_s": 10, "max_backoff_s": 360}, "timeout_s": timeout_s}


def _payload(job: JsonFieldReader, name: str, namespace: str | None, warnings: list[str]) -> dict[str, Any]:
    pod = job.members("template").members("spec")
    containers = [JsonFieldReader.of(value, f"{pod.where('containers')}[{number}]") for number, value in enumerate(pod.items("containers"))]
    if not containers:
        raise ImportEntryRejected(f"{pod.where('containers')} is missing", "export the complete CronJob: kubectl get cronjob NAME -o yaml")
    payload: dict[str, Any] = {"cronjob": name}
    if namespace:
        payload["namespace"] = namespace
    described = [_container(container, warnings) for container in containers]
    if len(described) == 1:
        payload |= described[0]
    else:
        payload["containers"] = described
    left_out = [extra for extra in _POD_EXTRAS if pod.get(extra)]
    left_out += [extra for extra in _CONTAINER_EXTRAS if any(container.get(extra) for container in containers)]
    if left_out:
        warnings.append(f"the payload has image, command, args and env; left out: {', '.join(dict.fromkeys(left_out))}")
    return payload


def _container(container: JsonFieldReader, warnings: list[str]) -> dict[str, Any]:
    described: dict[str, Any] = {}
    if container.text("name"):
        described["container"] = container.text("name")
    if container.text("image"):
        described["image"] = container.text("image")
    for name in ("command", "args"):
        if container.get(name) is not None:
            described[name] = container.texts(name)
    env, elsewhere = {}, []
    for number, value in enumerate(container.items("env")):
        variable = JsonFieldReader.of(value, f"{container.where('env')}[{number}]")
        if variable.get("valueFrom") is not None:
            elsewhere.append(variable.needed_text("name"))
        else:
            env[variable.needed_text("name")] = variable.text("value") or ""
    if found := placeholder_in(described.get("image")):
        warnings.append(f"the image has the placeholder {found}, which is passed on unchanged")
    words = " ".join([*described.get("command", ()), *described.get("args", ()), *env.values()])
    if used := [name for name in (*env, *elsewhere) if f"$({name})" in words]:
        warnings.append(f"Kubernetes substitutes $({used[0]}), but the payload has it unchanged; substitute it in the handler")
    if env:
        described["env"] = env
    if elsewhere:
        warnings.append(f"env from secrets, config maps or fields is not imported: {', '.join(elsewhere)}")
    return described
