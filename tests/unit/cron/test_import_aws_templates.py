"""CloudFormation, SAM and Serverless Framework files: what they settle is planned, and the rest is a problem with its line."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.harness.commands import Call
from tests.support.aws_samples import CLOUDFORMATION_JSON, SAM, SERVERLESS
from tests.support.imports_reference import only, refusal, the_settings
from wheelsched.core import exact_json
from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers import ImportPlan, read_eventbridge


def read(text: str) -> ImportPlan:
    return read_eventbridge(text, the_settings())


def jobs(plan: ImportPlan) -> list[tuple[str, bool, str, str]]:
    assert not plan.problems
    return [(one.name, one.paused, one.job_template["queue"], exact_json.write(one.job_template["payload"])) for one in plan.schedules]


def test_a_json_template_is_read_with_its_lines(call_import: Call, tmp_path: Path) -> None:
    (tmp_path / "template.json").write_text(CLOUDFORMATION_JSON)
    code, out, _ = call_import("eventbridge", tmp_path / "template.json", "--json", "--strict")
    (schedule,) = json.loads(out)["schedules"]
    assert (code, schedule["name"], schedule["place"], schedule["spec"]["cron"]) == (0, "nightly", "line 4 (Nightly)", "5 3 * * *")
    assert schedule["spec"]["job_template"]["payload"] == {"target": "Report", "input": "données"}
    assert only(read(f'{{"TemplateBody": {CLOUDFORMATION_JSON}}}')).name == "nightly"


def test_a_sam_template_is_read() -> None:
    plan = read(SAM)
    assert jobs(plan) == [
        ("ReportNightly", True, "report", '{"target": "report", "input": {"to": "Zürich", "price": 1.10}}'),
        ("FlowOften", False, "Flow", '{"target": "Flow"}'),
        ("billing.FlowMonthly", False, "Flow", '{"target": "Flow"}'),
        ("Sweep", False, "sweeps", '{"target": "sweeps", "input": {"all": true}}'),
    ]
    monthly = plan.schedules[2].spec()
    assert monthly["start_at"] == "2027-01-01T00:00:00Z"
    assert (monthly["job_template"]["timing"]["window_s"], monthly["job_template"]["retry"]) == (300, {"max_attempts": 1})
    assert "Name is only known at deploy time" in plan.schedules[1].warnings[0]


SAM_FUNCTION = "{Type: AWS::Serverless::Function, Properties: {%s Events: {E: {Type: Schedule, Properties: {Schedule: rate(1 hour)}}}}}"
PLAIN_FUNCTION = """\
Resources:
  F: {Type: AWS::Lambda::Function, Properties: {Timeout: !Ref Seconds}}
  C: {Type: AWS::Lambda::EventInvokeConfig, Properties: {FunctionName: !Ref F, MaximumRetryAttempts: 1}}
  R: {Type: AWS::Events::Rule, Properties: {ScheduleExpression: rate(1 hour), Targets: [{Id: a, Arn: !Sub "${F.Arn}"}]}}
"""
OWN_SETTINGS = "EventInvokeConfig: {MaximumRetryAttempts: 0}, ReservedConcurrentExecutions: 2,"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Resources:\n  F: " + SAM_FUNCTION % "", ({"delays_s": [60, 120]}, 900, None)),
        ("Globals: {Function: {Timeout: 30}}\nResources:\n  F: " + SAM_FUNCTION % OWN_SETTINGS, ({"max_attempts": 1}, 30, 2)),
        (PLAIN_FUNCTION, ({"delays_s": [60]}, 900, None)),
        (
            "provider: {timeout: 20}\nfunctions:\n  f: {maximumRetryAttempts: 0, reservedConcurrency: 1, events: [schedule: rate(1 hour)]}",
            ({"max_attempts": 1}, 20, 1),
        ),
    ],
)
def test_a_function_keeps_its_own_retries_timeout_and_concurrency(text: str, expected: tuple[object, ...]) -> None:
    (schedule,) = read(text).schedules
    assert (schedule.job_template["retry"], schedule.job_template["timeout_s"], schedule.max_concurrency) == expected


def test_a_serverless_file_is_read() -> None:
    plan = read(SERVERLESS)
    payload = '{"target": "sweep", "input": {"to": "Zürich", "price": 1.10, "country": "NO", "hour": 3}}'
    assert jobs(plan) == [
        ("shop.sweep", False, "sweep", '{"target": "sweep"}'),
        ("shop.sweep.2", True, "sweep", payload),
        ("shop.sweep.2.rate2", True, "sweep", payload),
        ("daily", False, "reports", '{"target": "reports"}'),
        ("shop.close", False, "close", '{"target": "close", "input": {"body": {"a": 1}}}'),
        ("Extra", False, "SweepLambdaFunction", '{"target": "SweepLambdaFunction"}'),
    ]
    assert (plan.skipped, plan.schedules[3].job_template["retry"]) == (1, {"delays_s": [60, 120]})


RULE = """\
Parameters: {When: {Type: String, Default: rate(1 day)}}
Conditions: {Prod: !Equals [!Ref When, x], Never: !And [!Condition Prod, !Equals [a, b]]}
Resources:
  Nightly:
    Type: AWS::Events::Rule
    Properties:
      ScheduleExpression: rate(1 hour)
      Targets: [{Id: a, Arn: !Ref Nightly}]
"""
FUNCTION = """\
Resources:
  Report:
    Type: AWS::Serverless::Function
    Properties:
      Events:
        Tick:
          Type: Schedule
          Properties:
            Schedule: rate(1 hour)
"""
SERVICE = """\
service: shop
functions:
  report:
    events:
      - schedule:
          rate: rate(1 hour)
"""
RATE, NIGHTLY, TICK, REPORT = "rate(1 hour)", ("Nightly",), ("ReportTick",), ("shop.report",)
PROBLEMS = [
    (RULE.replace(RATE, "!Ref When"), 4, "(line 7) depends on the parameter When (default 'rate(1 day)')", NIGHTLY),
    (RULE.replace(RATE, "!If [Prod, rate(1 day), rate(2 days)]"), 4, "import the output of `aws events describe-rule", NIGHTLY),
    (RULE.replace(RATE, '"{{resolve:ssm:when}}"'), 4, "a dynamic reference", NIGHTLY),
    (RULE.replace(RATE, "!FindInMap [a, b, c]"), 4, "not in Mappings", NIGHTLY),
    (RULE.replace(RATE, '!Sub ["rate(${N} days)", {N: 010}]'), 4, "unquoted value 010", NIGHTLY),
    (RULE + "    Condition: Prod\n", 4, "whether it exists depends on the condition Prod", NIGHTLY),
    (RULE + "      State: !Ref When\n", 4, "State (line 9) depends on", NIGHTLY),
    (RULE + "      ScheduleExpression: rate(1 day)\n", 4, "(line 9) appears twice, first on line 7", NIGHTLY),
    (RULE.replace("!Ref Nightly", "!Ref When"), 4, "Targets[0].Arn (line 8) depends on the parameter", NIGHTLY),
    (RULE.replace("!Ref Nightly", '!Sub "arn:aws:sqs:a:1:q-${When}"'), 4, "Arn (line 8) depends on the parameter", NIGHTLY),
    (RULE.replace("Id: a", 'Input: !Sub "[${When}]"'), 4, "Input (line 8) depends on the parameter", NIGHTLY),
    (RULE.replace(RATE, "!Ref When").replace("}]", "}, {Id: b, Arn: x}]"), 4, "parameter", ("Nightly.a", "Nightly.b")),
    (RULE + "      ScheduleExpressionTimezone: Asia/Tokyo\n", 4, "(line 9) is not a known field", ()),
    (RULE.replace("Targets", "Targts"), 4, "did you mean Targets?", ()),
    (RULE + "    State: DISABLED\n", 4, "State (line 9) is not a known field", ()),
    (RULE.replace("Events::", "Event::"), 4, "its Type is 'AWS::Event::Rule'", ()),
    (RULE + "  Nightly: {Type: x}\n", 9, "appears twice", ()),
    ("Transform: []\n" + RULE.replace("Resources", "Resource"), 4, "outside Resources", ()),
    ("Resources:\n  Fn::ForEach::A: [N, [a], {R: {Properties: {ScheduleExpression: x}}}]\n", 2, "generated at deploy time", ()),
    (FUNCTION + '            Enabled: "false"\n', 6, "write true or false", TICK),
    (FUNCTION + "            Enabled: !Ref On\n", 6, "comes from Enabled, and that depends on", TICK),
    (FUNCTION + "            Enabled: true\n            State: DISABLED\n", 6, "SAM rejects", TICK),
    (FUNCTION + "          Enabled: false\n", 6, "Enabled (line 10) is not a known field", ()),
    (FUNCTION.replace("Type: Schedule", "Type: Shedule"), 6, "write Schedule or ScheduleV2", ()),
    (FUNCTION.replace("Events", "Event"), 2, "outside Properties.Events", ()),
    # An unknown rate may be a list, so the names of its schedules are unknown too.
    (SERVICE.replace(RATE, "${opt:rate, 'rate(1 day)'}"), 5, "deploy time; import the output of `serverless print", ()),
    (SERVICE.replace(RATE, "${file(./a.yml):rate}"), 5, "in another file", ()),
    (SERVICE.replace(RATE, "${self:custom.rate}"), 5, "the file does not define", ()),
    (SERVICE.replace(RATE, "${self:custom.a}") + "custom:\n  a: ${self:custom.a}\n", 5, "refers to itself", ()),
    (SERVICE + "          enabled: ${self:custom.${sls:stage}, true}\n", 5, "${sls:stage}", REPORT),
    (SERVICE + "          input:\n            stage: ${self:provider.stage}\nprovider: {stage: dev}\n", 5, "depends on the stage", REPORT),
    (SERVICE + "          input: {postcode: 01234}\n", 5, "unquoted value 01234", REPORT),
    (SERVICE + "          input: {since: 2027-01-05}\n", 5, "unquoted value 2027-01-05", REPORT),
    (SERVICE + "          inputPath: $.time\n", 5, "payload is constant", REPORT),
    (SERVICE + "          timezone: Asia/Tokyo\n", 5, "add `method: scheduler`", REPORT),
    (SERVICE + "    condition: Prod\n", 5, "has a condition", REPORT),
    (SERVICE + "resources: {extensions: {ReportEventsRuleSchedule1: {Condition: Prod}}}\n", 5, "overrides a rule", REPORT),
    (SERVICE + "        enabled: false\n", 5, "enabled (line 7) is not a known field", ()),
    (SERVICE.replace("schedule", "shedule").replace(RATE, "${env:RATE}"), 5, "did you mean schedule?", ()),
    (SERVICE.replace("events", "event"), 3, "outside events", ()),
    (SERVICE.replace("functions", "function"), 2, "outside functions", ()),
    (SERVICE + "provider: {name: azure}\n", 7, "not aws", ()),
    ("service: shop\nfunctions:\n  - ${file(./functions.yml)}\n", 2, "in another file", ()),
    ("report:\n  handler: a.b\n", 1, "import the whole file", ()),
]


@pytest.mark.parametrize(("text", "line", "cause", "names"), PROBLEMS, ids=[problem[2] for problem in PROBLEMS])
def test_what_the_file_does_not_settle_is_a_problem(text: str, line: int, cause: str, names: tuple[str, ...]) -> None:
    """`--prune` keeps the schedules that a problem names, and prunes nothing if it names none."""
    plan = read(text)
    assert cause in refusal(plan)
    assert (plan.problems[0].place.split()[1], plan.problems[0].names) == (str(line), names)


@pytest.mark.parametrize(
    ("text", "skipped", "note"),
    [
        (RULE + "    Condition: Never\n", 1, "always false"),
        (RULE.replace(f"ScheduleExpression: {RATE}", "EventPattern: {a: [!Ref When]}") + "    Condition: Prod\n", 1, "an event rule"),
        ("Resources: {Inner: {Type: 'AWS::CloudFormation::Stack'}}\n", 1, "a nested stack"),
        ("Resources: {Bucket: {Type: 'AWS::S3::Bucket'}}\n", 0, "defines no schedules"),
        ("Transform: Count\n", 0, "the macro 'Count'"),
        ("service: shop\nplugins: [serverless-plugin-warmup]\n", 0, "may add or change schedules"),
    ],
)
def test_what_is_left_out_gets_a_note(text: str, skipped: int, note: str) -> None:
    plan = read(text)
    assert (plan.schedules, plan.problems, plan.skipped) == ((), (), skipped)
    assert note in plan.notes[0].what


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('# Nightly\nresource "aws_scheduler_schedule" "a" {\n  name = "a"\n}\n', "line 2: this is a Terraform .* get-schedule"),
        ("import * as cdk from 'aws-cdk-lib';\n", "line 1: this is a CDK program; .*cdk synth"),
        ("module.exports = {\n  service: 'shop',\n};\n", "line 1: .*serverless print"),
    ],
)
def test_a_program_is_named_with_the_command_that_exports_it(text: str, cause: str) -> None:
    with pytest.raises(InvalidRequest, match=cause):
        read(text)


@pytest.mark.slow
def test_references_that_multiply_are_bounded() -> None:
    doubling = "".join(f"  v{n + 1}: ${{self:custom.v{n}}}${{self:custom.v{n}}}\n" for n in range(40))
    text = SERVICE.replace(RATE, "${self:custom.v40}") + f"custom:\n  v0: {'x' * 4000}\n{doubling}"
    assert "expand to more than 1,000,000 values" in refusal(read(text))
