"""Builds every command that a message advises, so that it can be pasted where the user is.

That is a shell under ``gradientmail`` and its command ``run``, and otherwise Python.
"""

import shlex

from gradientmail.events.spelling import is_in_shell

FUNCTIONS = ("status", "list", "report", "export", "fork", "stop", "delete")
"""The commands that are also functions of the package."""


class Blank(str):
    """A part of a command that the user has to fill in. It is shown without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


THIS_RUN = Blank("<this run's address>")
NEW_RUN = Blank("<a new address>")
NUMBER = Blank("N")


def advised(command: str, address: str = "", /, *arguments: str, **options: object) -> str:
    """Spell a call of ``command`` on the run at ``address``. Call it when the message is made.

    Args:
        command: a subcommand, such as ``"fork"``.
        address: the URL that the user gave, or the ``shown_address`` of a store. Neither holds a
            secret. If it is empty, the user has to fill it in.
        arguments: the further positional arguments.
        options: the flags, by their names in Python. True stands for a flag without a value, and a
            dict for ``NAME=VALUE`` pairs.

    """
    if is_in_shell() or command not in FUNCTIONS:
        return advised_in_shell(command, address, *arguments, **options)
    positional = map(repr, (address or THIS_RUN, *arguments))
    keywords = (f"{name}={value!r}" for name, value in options.items())
    return f"gm.{command}({', '.join([*positional, *keywords])})"


def advised_in_shell(command: str, address: str = "", /, *arguments: str, **options: object) -> str:
    """Like ``advised``, for a message that only a command shows."""
    positional = map(_positional, (address or THIS_RUN, *arguments))
    flags = (_flag(name, value) for name, value in options.items())
    return " ".join(["gradientmail", command, *positional, *flags])


def option(name: str, value: object = None) -> str:
    """Spell one of the ``options`` of ``advised``: ``--like`` or ``like=``, with any ``value``."""
    if is_in_shell():
        return _flag(name, True if value is None else value)
    return f"{name}=" if value is None else f"{name}={value!r}"


def _flag(name: str, value: object) -> str:
    flag = f"--{name.replace('_', '-')}"
    if value is True:
        return flag
    if isinstance(value, dict):
        return " ".join([flag, *(f"{key}={_quoted(each)}" for key, each in value.items())])
    if str(value).startswith("-"):  # it would be taken for another flag
        return f"{flag}={_quoted(value)}"
    return f"{flag} {_quoted(value)}"


def _positional(argument: str) -> str:
    """Only a relative path can begin like a flag."""
    return _quoted(f"./{argument}" if argument.startswith("-") else argument)


def _quoted(value: object) -> str:
    return value if isinstance(value, Blank) else shlex.quote(str(value))
