"""Find the DAGs that a DAG file creates, and their timing arguments, without running the file."""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass, replace
from typing import Any, Final

from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers.python_reader import StaticModuleReader, parse_module
from wheelsched.cron.importers.python_reader_state import ParsedPythonFunction, source_of
from wheelsched.cron.importers.python_values import ParsedLibraryCall, StaticDict, UnknownPythonValue

EXPORT: Final = "import the output of `airflow dags details DAG -o json`, or of the REST API's /dags/DAG/details, which has the value"
SCHEDULE_ARGUMENTS: Final = ("schedule", "schedule_interval", "timetable")
_DATES: Final = ("start_date", "end_date")
_ARGUMENTS: Final = (*SCHEDULE_ARGUMENTS, *_DATES, "catchup", "max_active_runs", "dagrun_timeout", "is_paused_upon_creation")
_POSITIONAL: Final = ("dag_id", "description", "schedule")
_LIBRARY_VALUES: Final = re.compile(r"\w*Timetable|\w+(Or|And)TimeSchedule|(Asset|Dataset)(Alias|All|Any)?|relativedelta")
_FACTORIES: Final = re.compile(r"dag|\w*(Dag|DAG)|(create|build|make|generate|load)_\w*dags?")


@dataclass(frozen=True, slots=True)
class DagCall:
    """A DAG found in a Python file: one `DAG(...)` call, or one function with `@dag`.

    `arguments` has the timing arguments that are given, and `default_dates` has the start and end dates from `default_args`.
    `doubt`, if set, says why the real DAG may differ or not exist, for example because it is created under a condition.
    `is_created` is false for a `@dag` function that is never called.
    """

    line: int
    dag_id: Any
    arguments: dict[str, Any]
    default_dates: dict[str, Any]
    doubt: str | None = None
    is_created: bool = True


@dataclass(frozen=True, slots=True)
class DagFile:
    """What was found in one DAG file. `version` is Airflow's major version, if the file reveals it."""

    dags: list[DagCall]
    version: int | None


def read_dag_file(text: str) -> DagFile:
    """Return the DAGs of a module. Raise `InvalidRequest` if the text is not Python or has no DAG."""
    reader = _DagReader()
    tree = parse_module(text, "give a DAG file, or the output of `airflow dags details DAG -o json`")
    reader.read(tree)
    dags = []
    for dag, instance in reader.dags:
        for name in sorted(instance.assigned.keys() & {*_ARGUMENTS, "dag_id", "timezone", "default_args"}):
            dag = replace(dag, doubt=f"line {instance.assigned[name]} changes its {name} after it is created")
        dags.append(dag)
    mentioned = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    for function in reader.functions:
        uncalled = reader.dag_of(function)
        if uncalled is not None and function not in reader.called:
            doubt = f"{function!r} is used in a way that cannot be followed" if function.node.name in mentioned else None
            dags.append(replace(uncalled, doubt=doubt, is_created=False))
    applied = {id(decorator) for function in reader.functions for decorator in function.decorators}
    dags += [replace(dag, doubt="dag(...) is not used as a decorator") for one, dag in reader.decorators.items() if id(one) not in applied]
    if not dags:
        raise InvalidRequest(f"the file has no DAG(...) or @dag; if it creates DAGs in another way, {EXPORT}")
    if any(module.startswith("airflow.sdk") for module in reader.imports):
        return DagFile(dags, None if {"airflow", "airflow.decorators", "airflow.models"} & reader.imports else 3)
    return DagFile(dags, 2 if any(dag.arguments.keys() & {"schedule_interval", "timetable"} for dag in dags) else None)


def _is_airflows(name: str) -> bool:
    return "." not in name or name.startswith("airflow.")


class _DagReader(StaticModuleReader):
    """Reads a Python module without running it, and collects the Airflow DAGs that the module creates.

    `dags` pairs each DAG with the placeholder that represents the DAG object in the module's variables. `called` has the `@dag` functions
    that the module calls.
    """

    def __init__(self) -> None:
        super().__init__()
        self.dags: list[tuple[DagCall, UnknownPythonValue]] = []
        self.decorators: dict[UnknownPythonValue, DagCall] = {}
        self.called: set[ParsedPythonFunction] = set()

    def on_call(self, name: str, args: list[Any], keywords: StaticDict, node: ast.Call) -> Any:
        last, line = name.rpartition(".")[2], node.lineno
        if _LIBRARY_VALUES.fullmatch(last):
            return ParsedLibraryCall(last, args, keywords, line)
        if last in ("DAG", "dag") and _is_airflows(name):
            dag = _dag_call(line, args, keywords)
            if last == "DAG":
                return self._create(dag)
            decorator = UnknownPythonValue(line, f"{source_of(node)} is a decorator")
            self.decorators[decorator] = dag
            return decorator
        if keywords.keys() & SCHEDULE_ARGUMENTS or _FACTORIES.fullmatch(last):
            doubt = f"{source_of(node.func)}(...) may create a DAG, but its code is not in this file"
            self._create(DagCall(line, None, {}, {}, doubt))
        return NotImplemented

    def on_function_call(self, function: ParsedPythonFunction, line: int) -> Any:
        dag = self.dag_of(function)
        # A second call, as in `if __name__ == "__main__": nightly().test()`, creates the same DAG.
        if dag is None or (self.condition and function in self.called):
            return NotImplemented
        self.called.add(function)
        return self._create(dag)

    def dag_of(self, function: ParsedPythonFunction) -> DagCall | None:
        """Return the DAG that a function with `@dag` creates."""
        for decorator in function.decorators:
            if isinstance(decorator, UnknownPythonValue) and decorator in self.decorators:
                dag = self.decorators[decorator]
                return replace(dag, dag_id=dag.dag_id or function.node.name)
            if isinstance(decorator, UnknownPythonValue) and decorator.name.rpartition(".")[2] == "dag":
                return DagCall(function.node.lineno, function.node.name, {}, {})
        return None

    def _create(self, dag: DagCall) -> UnknownPythonValue:
        instance = UnknownPythonValue(dag.line, "a DAG's attributes are only known at run time")
        doubt = dag.doubt or (self.condition and f"it is created {self.condition}")
        self.dags.append((replace(dag, doubt=doubt), instance))
        return instance


def _dag_call(line: int, args: list[Any], keywords: StaticDict) -> DagCall:
    # Python rejects an argument that is given twice, so `**unknown` cannot replace one that is written out.
    given = dict(zip(_POSITIONAL, args, strict=False)) | keywords
    doubt = keywords.gaps[0].why if keywords.gaps else None
    if len(args) > len(_POSITIONAL) or any(isinstance(one, UnknownPythonValue) and one.why.startswith("*") for one in args):
        doubt = "its positional arguments cannot be followed"
    defaults = given.get("default_args")
    dates = {name: defaults.read(name) if isinstance(defaults, StaticDict) else defaults for name in _DATES}
    return DagCall(line, given.get("dag_id"), {name: given[name] for name in _ARGUMENTS if name in given}, dates, doubt)
