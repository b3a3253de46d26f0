"""What is sent is what arrives: a typed payload reaches its handler as it was sent, or is rejected at import or when the job is created."""

import dataclasses
import enum
import itertools
import random
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Literal, NamedTuple, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from dateutil.tz import gettz
from typing_extensions import TypedDict

from tests.harness.process import size
from tests.support.observed import observed
from tests.unit.worker.test_typed import echo_task
from wheelsched.client import Codec
from wheelsched.testing import open_test_node, perform
from wheelsched.worker import App, InvalidPayload, ResultUnavailable

pytestmark = pytest.mark.blocking_allowed


@dataclasses.dataclass
class Charge:
    order: int


@dataclasses.dataclass
class Refund:
    order: int
    reason: str = ""


@dataclasses.dataclass
class Void:
    order: int


@dataclasses.dataclass
class LateCharge(Charge):
    fee: int


class Outer(pydantic.BaseModel):
    inner: "Cleanup"  # only a worker uses this model, so it is unresolved until the first job arrives


class Cleanup(pydantic.BaseModel, extra="forbid"):
    dry_run: bool = pydantic.Field(False, serialization_alias="dryRun")
    days: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("age", "maxAge"))


class Plan(pydantic.BaseModel):
    steps: dict[str, list[Cleanup | None]]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Note(pydantic.BaseModel):
    when: str | date


class Size(enum.StrEnum):
    SMALL = "red"


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Bag:
    content: Any


class Loose(pydantic.BaseModel, extra="allow"):
    data: dict
    _user: str = ""


def with_attribute(record, name, value):
    setattr(record, name, value)
    return record


CLEANUP = Cleanup(dry_run=True, age=3)


async def round_trip(kind, value):
    """Return what the handler receives, and what `wait` returns when the handler returns that."""
    app = App()
    task = echo_task(kind, app)
    async with open_test_node() as node:
        with app.using(node.client):
            job = await task.create(value)
            (ended,) = await node.work_off(app)
            return ended.job.payload, await task.wait(job)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Charge | Refund, Refund(7, "broken")),
        (Refund | Charge, Charge(7)),
        (Charge | LateCharge, LateCharge(7, 1)),
        (Cleanup, CLEANUP),
        (pydantic.RootModel[list[Cleanup]], pydantic.RootModel[list[Cleanup]]([CLEANUP])),
        (list[Plan], [Plan(steps={"a": [None, CLEANUP]})]),
        (datetime, datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1).astimezone(UTC)),
    ],
)
async def test_a_payload_and_a_result_arrive_equal(kind, value):
    assert await round_trip(kind, value) == (value, value)


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Charge | Void, Void(7), "a Void would arrive as a Charge; add a field"),
        (list[Charge], [LateCharge(7, 1)], r"got LateCharge, which would arrive as a Charge - at `\$\[0\]`"),
        (Login, Login(password="hunter2"), r"a SecretStr would change on its way through JSON - at `\$.password`"),
        (Note, Note(when=date(2027, 1, 2)), "a date would arrive as a str"),
        (dict, {7: "a"}, r"an int would arrive as a str - at `\$\[key\]`; declare its type"),
        (dict, {"a": Decimal("1.10")}, "a Decimal would arrive as a str"),
        (dict, Bag(date(2027, 1, 2)), "a date would arrive as a str"),
        (dict[str, Any], {"a": [Charge(7)]}, "a Charge would arrive as a dict"),
        (Bag, {"content": Counter("a")}, "a Counter would arrive as a dict"),
        (Loose, Loose(data={"ratio": float("nan")}), "would arrive as None|not JSON compliant"),
        (Loose, Loose(data={}, extra=UUID(int=1)), "a UUID would arrive as a str"),
        (set, {Decimal(1)}, "an item of a set would change"),
        (float, 2**60 + 1, "an int would arrive as a float"),
        (datetime, datetime(2027, 1, 2, tzinfo=gettz("Europe/Berlin")), "convert it to a ZoneInfo"),
        (Loose, with_attribute(Loose(data={}), "_user", "ada"), "the attribute _user of a Loose would be lost"),
        (Charge, with_attribute(Charge(7), "note", "x"), "the attribute note of a Charge would be lost"),
    ],
)
def test_a_payload_that_would_change_is_rejected(kind, value, problem):
    with pytest.raises(InvalidPayload, match=problem) as caught:
        echo_task(kind).new(value)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (dict[str, Charge], {"a": {"order": 7}}),
        (dict[str, UUID], {"a": str(UUID(int=1))}),
        (dict[UUID, int], {str(UUID(int=1)): 1}),
        (list[float], (1, 2)),
        (Charge, b'{"order": 7}'),
        (Decimal, Decimal("NaN")),
        (datetime, datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)),
    ],
)
def test_a_value_may_still_be_converted_to_its_declared_type(kind, value):
    assert echo_task(kind).new(value).payload is value


async def test_another_producers_payload_becomes_the_member_that_ignores_the_fewest_fields():
    ended = await perform(echo_task(Charge | Refund), {"order": 7, "reason": "broken", "new": True})
    assert ended.job.payload == Refund(7, "broken")


async def test_the_aliases_of_a_model_behind_a_forward_reference_are_read():
    assert (await perform(echo_task(Outer), {"inner": {"dryRun": True}})).job.payload.inner.dry_run


async def test_a_result_that_could_be_either_member_of_a_union_is_not_guessed():
    with pytest.raises(ResultUnavailable, match="cannot tell a Charge from a Void"):
        await round_trip(Charge | Void, Charge(7))


SCALARS = {
    int: [0, -1, 2**53 + 1],
    float: [0.1, 1e100, 2.0, -0.0],
    bool: [True, False],
    str: ["", "red", "2027-01-02", "1.10", "é\0"],
    type(None): [None],
    Decimal: [Decimal("1.10"), Decimal("-0"), Decimal("1E+3")],
    bytes: [b"", b"abc"],
    UUID: [UUID(int=1)],
    date: [date(2027, 1, 2)],
    datetime: [
        datetime(2027, 1, 2, 3, 4, 5, 6, tzinfo=UTC),
        datetime(2027, 10, 31, 2, 30, fold=1),
        datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
        datetime(2027, 3, 28, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")),
        datetime(2027, 1, 2, tzinfo=timezone(timedelta(hours=1), "CET")),
        datetime(2027, 1, 2, tzinfo=timezone(timedelta(hours=-5))),
    ],
    time: [time(9, 30), time(9, tzinfo=UTC), time(9, tzinfo=ZoneInfo("Asia/Tokyo"))],
    Size: [Size.SMALL],
    Any: [1, "a", [1, (2, None)], {"a": (1.5,)}, {7: 1}, Decimal(1), Size.SMALL],
    dict: [{}, {"b": 1, "a": [True]}, {"a": date(2027, 1, 2)}],
    timedelta: [timedelta(days=400, microseconds=1)],
    Colour: [Colour.RED],
    Literal["a", "b"]: ["a", "b"],
}


class Types:
    """Generates a type together with a function that makes values of it. Records share few field names, so that unions are hard."""

    def __init__(self, seed):
        self.rng, self.numbers = random.Random(seed), itertools.count()

    def any(self, depth):
        return self.rng.choice([self.scalar, self.container, self.union, self.record, self.record] if depth > 0 else [self.scalar])(
            depth - 1
        )

    def scalar(self, _depth):
        kind = self.rng.choice([int, *SCALARS] if self.rng.random() < 0.5 else [int])
        return kind, lambda: self.rng.choice(SCALARS[kind])

    def container(self, depth):
        (kind, make), (key_kind, key) = (
            self.any(depth),
            self.rng.choice([(str, "1"), (int, 1), (UUID, UUID(int=1)), (datetime, SCALARS[datetime][3])]),
        )
        return self.rng.choice(
            [
                (list[kind], lambda: [make() for _ in range(self.rng.randrange(3))]),
                (tuple[kind, ...], lambda: (make(), make())),
                (tuple[int, kind], lambda: (1, make())),
                (dict[key_kind, kind], lambda: {key: make()}),
                (set[key_kind], lambda: {key}),
                (frozenset[key_kind], lambda: frozenset({key})),
                (Sequence[kind], lambda: self.rng.choice([list, tuple])([make()])),
            ]
        )

    def union(self, depth):
        members = [self.rng.choice([self.any, self.record])(depth) for _ in range(self.rng.randint(2, 3))]
        return Union[tuple(kind for kind, _ in members)], lambda: self.rng.choice(members)[1]()  # noqa: UP007

    def record(self, depth):
        rng, name = self.rng, f"Record{next(self.numbers)}"
        fields = {field: self.any(depth) for field in ("id", "dry_run", "note")[: rng.randint(1, 3)]}
        kinds = [(field, kind) for field, (kind, _) in fields.items()]
        library = rng.choice(["dataclass", "attrs", "msgspec", "pydantic", "pydantic", "typed dict", "named tuple"])
        if library == "dataclass":
            record = dataclasses.make_dataclass(name, [(f, kind, dataclasses.field(default_factory=fields[f][1])) for f, kind in kinds])
        elif library == "attrs":
            record = attrs.make_class(name, list(fields), slots=True)
            record.__annotations__ = dict(kinds)
        elif library == "msgspec":
            record = msgspec.defstruct(name, kinds, rename=rng.choice([None, "camel"]), tag=rng.choice([None, True]))
        elif library == "pydantic":
            aliases = [{}, {"alias": "A"}, {"serialization_alias": "S"}, {"validation_alias": "V"}]
            options = {field: {option: field + text for option, text in rng.choice(aliases).items()} for field in fields}
            record = pydantic.create_model(name, **{f: (kind, pydantic.Field(fields[f][1](), **options[f])) for f, kind in kinds})
            chosen = lambda: {field: make() for field, (_, make) in fields.items() if rng.random() < 0.7}  # noqa: E731
            return record, lambda: record.model_construct().model_copy(update=chosen())
        else:
            record = TypedDict(name, dict(kinds)) if library == "typed dict" else NamedTuple(name, kinds)
        return record, lambda: record(**{field: make() for field, (_, make) in fields.items()})


def function_of(kind, app):
    def take(value): ...

    take.__annotations__["value"] = kind
    return app.function("calls")(take)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
async def test_a_value_of_any_type_arrives_indistinguishable_or_is_rejected_before_it_is_sent():
    outcomes = Counter()
    async with open_test_node() as node:
        for seed in range(size("ROUND_TRIP_SEEDS", 300)):
            types, app = Types(seed), App(codec=Codec(bytes, bytes) if seed % 5 == 0 else None)
            try:
                kind, make = types.union(0) if seed % 2 else types.any(3)  # pydantic may reject the type
                task, function = echo_task(kind, app), function_of(kind, app)
            except (TypeError, pydantic.PydanticSchemaGenerationError):
                outcomes["rejected at import"] += 1
                continue
            # `Job[Any]` is a plain `Job`, whose payload is JSON by definition.
            for create in (function.delay_async if kind is Any else task.create, function.delay_async, function.delay_async):
                value = make()
                try:
                    with app.using(node.client):
                        await create(value)
                except InvalidPayload:
                    outcomes["rejected at create"] += 1
                    continue
                (ended,) = await node.work_off(app)
                assert ended.status == "SUCCEEDED", f"seed {seed}: {kind}"
                arrived = ended.job.payload if create == task.create else ended.job.payload.args[0]
                assert observed(arrived) == observed(value), f"seed {seed}: {kind}"
                outcomes["arrived"] += 1
    print(dict(outcomes))
    assert outcomes["arrived"] > 3 * outcomes["rejected at create"] > 0
