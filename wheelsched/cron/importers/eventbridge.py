"""Read AWS EventBridge rules and schedules from AWS CLI output, CloudFormation and SAM templates, and Serverless Framework files.

This module tells the kinds of file apart and reads the exports. Every kind ends in `eventbridge_rules.add_rule`.
"""

from __future__ import annotations

import re
from typing import Any, Final

from wheelsched.core.json_documents import load_json
from wheelsched.core.text_files import MIB, TextFileReadError, normalise
from wheelsched.core.yaml_documents import load_yaml
from wheelsched.cron.importers.aws_unresolved_values import line_of, mark_repeated_keys, require_value, template_scalar
from wheelsched.cron.importers.cloudformation import DEPLOYED_EXPORT, is_cloudformation, read_cloudformation
from wheelsched.cron.importers.cloudformation_functions import short_tag
from wheelsched.cron.importers.eventbridge_rules import EventBridgeRuleOrigin, add_rule
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlan, ImportPlanBuilder, ImportSettings
from wheelsched.cron.importers.serverless import is_serverless, read_serverless
from wheelsched.cron.importers.typed_fields import JsonFieldReader, whole_file

_PROGRAMS: Final = (
    (re.compile(r'^(?:resource|module|provider) +"[\w-]+"', re.MULTILINE), "a Terraform configuration", DEPLOYED_EXPORT),
    (re.compile(r"aws[-_]cdk|awscdk"), "a CDK program", "import the template that `cdk synth` prints"),
    (
        re.compile(r"@serverless/typescript|^module\.exports\b", re.MULTILINE),
        "a Serverless Framework configuration in JavaScript or TypeScript",
        "import the output of `serverless print --stage STAGE`",
    ),
)


def read_eventbridge(text: str, settings: ImportSettings) -> ImportPlan:
    """Convert the EventBridge rules and schedules in `text` into a plan of schedules to import.

    The text is AWS CLI output, a CloudFormation or SAM template, or a Serverless Framework file. Raise `InvalidRequest` if it is neither
    JSON nor YAML.
    """
    collector = ImportPlanBuilder("eventbridge", settings)
    with whole_file():
        documents = _documents(normalise(text))
    for line, document in documents:
        mark_repeated_keys(document)
        with collector.at(f"line {line}"):
            _read(collector, document, line, "")
    plan = collector.plan()
    if documents and not (plan.schedules or plan.problems or plan.skipped):
        collector.note(f"line {documents[0][0]}", "the file defines no schedules")
    return collector.plan()


def _documents(text: str) -> list[tuple[int, Any]]:
    try:
        documents = list(load_json(text, allow_repeats=True))
    except TextFileReadError as error:
        not_json = error
    else:
        return _with_lines(text, documents)
    try:
        documents = [found for found in _load_yaml(text) if found[1] is not None]
        for line, document in documents:
            if not isinstance(document, dict | list):
                raise TextFileReadError("not JSON or YAML with schedules", "give a template, or JSON from the AWS CLI", line=line)
    except TextFileReadError:
        if re.match(r"\s*[\[{](?![{%])", text):
            raise not_json from None
        for pattern, what, remedy in _PROGRAMS:
            if found := pattern.search(text):
                raise TextFileReadError(f"this is {what}", remedy, line=text.count("\n", 0, found.start()) + 1) from None
        raise
    # YAML accepts some damaged JSON, such as a member without a value.
    if re.match(r'\s*(?:\[\s*)?\{\s*"', text):
        raise not_json
    return documents


def _load_yaml(text: str) -> list[tuple[int, Any]]:
    return load_yaml(text, scalars=template_scalar, tags=short_tag, allow_repeats=True)


def _with_lines(text: str, documents: list[tuple[int, Any]]) -> list[tuple[int, Any]]:
    """Parse a JSON text again as YAML, because only the YAML parser records the line of each member.

    `documents` is the result of the JSON parser. Return it unchanged if there are several documents, the text is large, or YAML does not
    give the same values.
    """
    if len(documents) != 1 or len(text) > MIB:
        return documents
    try:
        located = _load_yaml(text.replace("\t", " "))
    except TextFileReadError:
        return documents
    return located if located == documents else documents


def _read(collector: ImportPlanBuilder, document: Any, line: int, path: str) -> None:
    line = getattr(document, "line", None) or line
    place = f"line {line}{path}"
    if isinstance(document, list):
        for number, one in enumerate(document, 1):
            _read(collector, one, line, f"{path}, item {number}")
    elif not isinstance(document, dict):
        _read_export(collector, document, place)
    elif is_serverless(document):
        read_serverless(collector, document, line)
    elif is_cloudformation(document):
        read_cloudformation(collector, document, line)
    elif isinstance(document.get("TemplateBody"), dict):
        read_cloudformation(collector, document["TemplateBody"], line)
    elif lists := [key for key in ("Schedules", "Rules") if key in document]:
        for key in lists:
            with collector.at(place):
                require_value(document[key], key, "")
                for number, one in enumerate(JsonFieldReader(document).items(key)):
                    _read_export(collector, one, f"line {getattr(one, 'line', None) or line}{path}, {key}[{number}]")
        if document.get("NextToken"):
            place = f"line {line_of(document, 'NextToken', line)}{path}"
            collector.problem(place, "the list has a NextToken, so it is only one page", "export it without --max-items or --no-paginate")
    else:
        _read_export(collector, document, place)


def _read_export(collector: ImportPlanBuilder, value: Any, place: str) -> None:
    if isinstance(value, dict) and isinstance(value.get("Name"), str) and value["Name"]:
        place = f"{place} ({value['Name']})"
    with collector.entry(place):
        item = JsonFieldReader.of(value, "")
        if "TemplateBody" in item.value:
            raise ImportEntryRejected(
                "this is the output of get-template, with the template as text", "extract it with `jq -r .TemplateBody`"
            )
        if item.value.keys() == {"Targets"}:
            raise ImportEntryRejected(
                "this is the output of list-targets-by-rule, which does not name its rule", "add it to the rule as Targets"
            )
        if not item.value.keys() & {"Name", "ScheduleExpression"}:
            raise ImportEntryRejected(
                "Name is missing, and this is not a CloudFormation, SAM or Serverless Framework file either",
                "if it is part of one, import the whole file, or the output of `serverless print`",
            )
        is_rule = not item.value.keys() & {"Target", "FlexibleTimeWindow", "GroupName"}
        add_rule(collector, item, EventBridgeRuleOrigin(place, is_rule))
