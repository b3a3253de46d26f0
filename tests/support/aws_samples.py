"""One sample of each kind of file that the EventBridge importer reads."""

EXPORT = """\
{"Name": "night", "GroupName": "shop", "State": "ENABLED", "StartDate": 1793869200,
 "ScheduleExpression": "cron(15 22-4 ? * MON-FRI *)", "ScheduleExpressionTimezone": "Asia/Tokyo",
 "FlexibleTimeWindow": {"Mode": "FLEXIBLE", "MaximumWindowInMinutes": 5},
 "Target": {"Arn": "arn:aws:sqs:eu-west-1:1:jobs", "Input": "[1.10]", "RetryPolicy": {"MaximumRetryAttempts": 2}}}
"""
CLOUDFORMATION_JSON = """\
{
\t"AWSTemplateFormatVersion": "2010-09-09",
\t"Resources": {
\t\t"Nightly": {
\t\t\t"Type": "AWS::Events::Rule",
\t\t\t"Properties": {
\t\t\t\t"Name": "nightly",
\t\t\t\t"ScheduleExpression": {"Fn::Join": [" ", ["cron(5", 3, "* * ? *)"]]},
\t\t\t\t"Targets": [{"Id": "1", "Arn": {"Fn::GetAtt": ["Report", "Arn"]}, "Input": "\\"données\\""}]
\t\t\t}
\t\t}
\t}
}
"""
SAM = """\
Transform: AWS::Serverless-2016-10-31
Parameters:
  Size: {Type: Number, Default: 128}
Mappings:
  Times: {report: {hour: 3}}
Conditions:
  Always: !Not [!Equals [a, b]]
Resources:
  Report:
    Type: AWS::Serverless::Function
    Condition: Always
    Properties:
      FunctionName: report
      MemorySize: !Ref Size
      Events:
        Nightly:
          Type: Schedule
          Properties:
            Schedule: !Sub ["cron(5 ${Hour} ? * 2-6 *)", {Hour: !FindInMap [Times, report, hour]}]
            Input: '{"to": "Zürich", "price": 1.10}'
            Enabled: no
        Web: {Type: Api, Properties: {Path: /, Method: get}}
  Flow:
    Type: AWS::Serverless::StateMachine
    Properties:
      Events:
        Often:
          Type: Schedule
          Properties: {Schedule: rate(2 hours), Name: !Sub "${AWS::StackName}-often"}
        Monthly:
          Type: ScheduleV2
          Properties:
            ScheduleExpression: cron(7 9 1 * ? *)
            ScheduleExpressionTimezone: Asia/Tokyo
            GroupName: !Ref Group
            StartDate: 2027-01-01T00:00:00Z
            FlexibleTimeWindow: {Mode: FLEXIBLE, MaximumWindowInMinutes: 5}
            RetryPolicy: {MaximumRetryAttempts: 2}
  Group: {Type: "AWS::Scheduler::ScheduleGroup", Properties: {Name: billing}}
  Sweep:
    Type: AWS::Scheduler::Schedule
    Properties:
      ScheduleExpression: !If [Always, !Select [1, !Split [";", "x;cron(9 4 * * ? *)"]], rate(1 day)]
      EndDate: !Ref AWS::NoValue
      FlexibleTimeWindow: {Mode: OFF}
      Target:
        Arn: !Sub arn:${AWS::Partition}:sqs:${AWS::Region}:${AWS::AccountId}:sweeps
        RoleArn: !ImportValue role
        Input: !ToJsonString {all: true, gone: !Ref "AWS::NoValue"}
"""
SERVERLESS = """\
service: shop
provider:
  name: aws
  stage: ${opt:stage, 'dev'}
custom:
  hour: 3
  which: night
  rates:
    night: cron(5 ${self:custom.hour} * * ? *)
functions:
  sweep:
    environment: {KEY: "${env:KEY}"}
    events:
      - http: GET /
      - schedule: ${self:custom.missing, 'rate(10 minutes)'}
      - schedule:
          method: scheduler
          timezone: Asia/Tokyo
          enabled: false
          rate:
            - ${self:custom.rates.${self:custom.which}}
            - cron(5 4 ? * 1 *)
          input: {to: Zürich, price: 1.10, country: NO, hour: "${self:custom.hour}"}
  report:
    name: reports
    events:
      - eventBridge:
          name: daily
          schedule: rate(1 day)
          retryPolicy: {maximumRetryAttempts: 2}
      - eventBridge: {pattern: {source: [shop]}}
stepFunctions:
  stateMachines:
    close:
      events:
        - schedule: {rate: "cron(7 1 * * ? *)", input: {body: '{"a": 1}'}}
resources:
  - Resources:
      Extra:
        Type: AWS::Events::Rule
        Properties:
          ScheduleExpression: cron(9 2 * * ? *)
          Targets: [{Id: a, Arn: !GetAtt SweepLambdaFunction.Arn}]
"""
