"""Import Kubernetes CronJobs from YAML or JSON, including several documents or a list (`kubectl get cronjobs -A -o yaml`).

The controller's behaviour is preserved, as `fields/kubernetes.py` says for each field. Its cron library (robfig/cron 3, `ParseStandard`)
differs from crontab(5) in one rule; see `translate`.
"""

from __future__ import annotations

import re
from typing import Any, Final

from wheelsched import cron
from wheelsched.core import exact_json
from wheelsched.core.json_documents import LineTrackingDict
from wheelsched.core.limits import ATTEMPTS_MAX, TIMEOUT_S_LONG
from wheelsched.cron.dialect_translation import extended_readings, split_zone
from wheelsched.cron.expression import MACROS
from wheelsched.cron.importers.cron_fields import DAY, FIELDS, WEEKDAY, CronFieldItem, CronFieldKind, check_plain, items_of, translated
from wheelsched.cron.importers.fields import kubernetes as fields
from wheelsched.cron.importers.kubernetes_manifest_reader import KubernetesObject, check_keys, manifests, placeholder_in
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlan, ImportPlanBuilder, ImportSettings, ScheduleToImport, attempts_of
from wheelsched.cron.importers.typed_fields import JsonFieldReader, quoted

DEFAULT_QUEUE: Final = "kubernetes"
# `Forbid` delays a run instead of dropping it: the controller starts the latest one as soon as the previous run ends, if
# `startingDeadlineSeconds` allows (`syncCronJob` in `cronjob_controllerv2.go`).
_OVERLAPS: Final = {"Allow": "allow", "Forbid": "buffer_one", "Replace": "replace"}
_BACKOFF_LIMIT_DEFAULT: Final = 6
_BACKOFF_S, _BACKOFF_S_MAX = 10, 360
# What a pod may need besides its command. A warning names these, so that the first run does not fail unexpectedly.
_POD_EXTRAS: Final = ("volumes", "serviceAccountName", "nodeSelector", "affinity", "tolerations", "securityContext", "imagePullSecrets")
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
    _check_fields(top)
    collector.add(_planned(collector, place, top, name, namespace))


def _check_rendered(manifest: KubernetesObject, path: str, value: Any) -> None:
    if found := placeholder_in(value):
        raise ImportEntryRejected(f"{path} has the placeholder {found}", manifest.render_remedy(found))


def _skip(collector: ImportPlanBuilder, manifest: KubernetesObject, top: JsonFieldReader) -> None:
    """Skip a Kubernetes object that is not a CronJob, with a note. Raise `ImportEntryRejected` instead if it seems to have a schedule."""
    if manifest.kind is None and re.search("(?i)schedule|cron", exact_json.write(top.value)):
        raise ImportEntryRejected(
            "it has no kind, so it is not a manifest", "import the output of kubectl get cronjobs -A -o yaml, or of helm template"
        )
    # A list with a misspelt kind has its CronJobs in `items`.
    items = top.get("items")
    specs = [one.get("spec") for one in (top.value, *(items if isinstance(items, list) else ())) if isinstance(one, dict)]
    if any(isinstance(spec, dict) and spec.keys() & {"schedule", "schedules", "jobTemplate"} for spec in specs):
        raise ImportEntryRejected(
            f"kind {quoted(manifest.kind)} has a schedule, but only kind CronJob is imported", "create the schedule manually"
        )
    collector.skip(manifest.place, f"skipped kind {quoted(manifest.kind)}", "only CronJobs have a schedule")


def _check_fields(top: JsonFieldReader) -> None:
    """Check each level of a CronJob, down to its containers, against its table."""
    job_template = top.members("spec").members("jobTemplate")
    pod_template = job_template.members("spec").members("template")
    pod = pod_template.members("spec")
    for table, members in (
        (fields.CRONJOB, top),
        (fields.SPEC, top.members("spec")),
        (fields.TEMPLATE, job_template),
        (fields.JOB, job_template.members("spec")),
        (fields.TEMPLATE, pod_template),
        (fields.POD, pod),
        *((fields.CONTAINER, container) for container in (*pod.objects("containers"), *pod.objects("initContainers"))),
    ):
        table.check(members.value, members.path)


def _planned(collector: ImportPlanBuilder, place: str, top: JsonFieldReader, name: str, namespace: str | None) -> ScheduleToImport:
    spec, metadata = top.members("spec"), top.members("metadata")
    warnings: list[str] = []
    source = spec.needed_text("schedule")
    zone, rest = _zone_of(spec, source, warnings)
    timing = _time(rest, warnings)
    job = spec.members("jobTemplate").members("spec")
    template: dict[str, Any] = {"queue": collector.queue_or(DEFAULT_QUEUE)}
    template["payload"] = _payload(job, name, namespace, warnings)
    template |= _limits(job)
    own = {"cronjob": name} | ({"namespace": namespace} if namespace else {})
    labels = {key: value for key, value in _labels(metadata.members("labels")).items() if key not in own}
    template["labels"] = own | labels
    deadline_s = spec.count("startingDeadlineSeconds")
    anchor_ms = None
    if timing.every_s is None:
        zone = collector.required_zone(zone, "without spec.timeZone, it follows the time zone of kube-controller-manager")
    else:
        anchor_ms = top.members("status").instant("lastScheduleTime") or metadata.instant("creationTimestamp")
    return ScheduleToImport(
        name=collector.full_name(f"{namespace}.{name}" if namespace else name),
        place=place,
        source=source,
        source_name=f"{namespace}/{name}" if namespace else name,
        cron=timing.cron,
        every_s=timing.every_s,
        anchor_at_ms=anchor_ms,
        time_zone=zone or "UTC",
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


def _zone_of(spec: JsonFieldReader, source: str, warnings: list[str]) -> tuple[str | None, str]:
    """Return a CronJob's time zone or None, and its cron expression `source` without any `TZ=` or `CRON_TZ=` prefix."""
    named = spec.text("timeZone")
    zone, rest = split_zone(source)
    if zone is not None:
        prefix = source.split()[0]
        if named is not None and named != zone:
            raise ImportEntryRejected(f"spec.schedule begins with {prefix} and spec.timeZone is {named}", "remove one of them")
        warnings.append(f"the schedule contains the time zone ({prefix}), which Kubernetes does not officially support")
        return zone, rest
    return named, rest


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


def _limits(job: JsonFieldReader) -> dict[str, Any]:
    pod = job.members("template").members("spec")
    if pod.text("restartPolicy") not in (None, "Never", "OnFailure"):
        raise ImportEntryRejected(f"{pod.where('restartPolicy')} is {quoted(pod.get('restartPolicy'))}", "write Never or OnFailure")
    job_limit_s, pod_limit_s = _deadline_s(job), _deadline_s(pod)
    limit = job.count("backoffLimit")
    retries = min(_BACKOFF_LIMIT_DEFAULT if limit is None else limit, _retries_within(job_limit_s))
    retry = {"max_attempts": attempts_of(retries, job.where("backoffLimit"))}
    if retries:
        retry |= {"initial_backoff_s": _BACKOFF_S, "max_backoff_s": _BACKOFF_S_MAX, "jitter": False}
    return {"retry": retry, "timeout_s": min(job_limit_s, pod_limit_s)}


def _deadline_s(spec: JsonFieldReader) -> float:
    deadline_s = spec.number("activeDeadlineSeconds")
    if deadline_s is not None and deadline_s <= 0:
        raise ImportEntryRejected(f"{spec.where('activeDeadlineSeconds')} is {deadline_s:g}", "write a number above 0")
    return min(deadline_s or TIMEOUT_S_LONG, TIMEOUT_S_LONG)


def _retries_within(deadline_s: float) -> int:
    """Return how many retries can start before a Job's deadline, if every attempt fails at once."""
    retries, waited_s = 0, _BACKOFF_S
    while waited_s < deadline_s and retries < ATTEMPTS_MAX:
        retries += 1
        waited_s += min(_BACKOFF_S << retries, _BACKOFF_S_MAX)
    return retries


def _payload(job: JsonFieldReader, name: str, namespace: str | None, warnings: list[str]) -> dict[str, Any]:
    pod = job.members("template").members("spec")
    containers = pod.objects("containers")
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
    if first := pod.objects("initContainers"):
        payload["init_containers"] = [_container(container, warnings) for container in first]
    left_out = [extra for extra in _POD_EXTRAS if pod.get(extra)]
    left_out += [extra for extra in _CONTAINER_EXTRAS if any(container.get(extra) for container in containers)]
    if left_out:
        warnings.append(f"left out of the payload: {', '.join(dict.fromkeys(left_out))}")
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
    variables = list(dict.fromkeys(variable.needed_text("name") for variable in container.objects("env")))
    if found := placeholder_in(described.get("image")):
        warnings.append(f"the image has the placeholder {found}, which is passed on unchanged")
    words = " ".join([*described.get("command", ()), *described.get("args", ())])
    if used := [name for name in variables if f"$({name})" in words]:
        warnings.append(f"Kubernetes substitutes $({used[0]}), but the payload has it unchanged; substitute it in the handler")
    if variables:
        described["variables"] = variables
        warnings.append(f"the values of variables are not stored, so set them on the worker: {', '.join(variables)}")
    return described
