"""Writes the reference of the commands, from their `--help`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

import click

from codegen.regions import GeneratedFiles, markdown_file
from wheelsched.cli.main import cli

Option = tuple[str, str]  # its flags and its help

_WIDTH: Final = 110
# An option that this many commands have is explained once.
_COMMON_USES_MIN: Final = 30


def files() -> GeneratedFiles:
    root = click.Context(cli, info_name="wheelsched", terminal_width=_WIDTH, **cli.context_settings)
    commands = list(_commands_below(root))
    uses = Counter(option for context in commands for option in _options(context))
    common = [option for option, count in uses.items() if count >= _COMMON_USES_MIN]
    formatter = root.make_formatter()
    formatter.write_dl(common)
    paragraphs = [_block(root.get_help()), "## Common options", _block(formatter.getvalue())]
    for context in commands:
        paragraphs += [f"{'##' if context.parent is root else '###'} {context.command_path}", _block(_help(context, common))]
    yield markdown_file("docs/reference/commands.md", {"commands": "\n\n".join(paragraphs)})


def _commands_below(parent: click.Context) -> Iterator[click.Context]:
    if isinstance(group := parent.command, click.Group):
        for name in group.list_commands(parent):
            if (command := group.get_command(parent, name)) and not command.hidden:
                context = click.Context(command, parent=parent, info_name=name)
                yield from (context, *_commands_below(context))


def _options(context: click.Context) -> list[Option]:
    options = (parameter for parameter in context.command.params if isinstance(parameter, click.Option))
    return [record for option in options if (record := option.get_help_record(context))]


def _help(context: click.Context, common: list[Option]) -> str:
    """Return a command's `--help`, with only the names of its common options."""
    formatter, options = context.make_formatter(), _options(context)
    context.command.format_usage(context, formatter)
    context.command.format_help_text(context, formatter)
    if own := [option for option in options if option not in common]:
        with formatter.section("Options"):
            formatter.write_dl(own)
    if names := [option[0].split()[0].rstrip(",") for option in options if option in common]:
        formatter.write_paragraph()
        formatter.write_text(f"Common options: {', '.join(names)}")
    context.command.format_epilog(context, formatter)
    return formatter.getvalue()


def _block(text: str) -> str:
    return "\n".join(["```text", *(line.rstrip() for line in text.strip("\n").splitlines()), "```"])
