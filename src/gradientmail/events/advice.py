"""Builds every command that a message advises, so that it can be pasted where the user is.

That is a shell under ``gradientmail`` and its command ``run``, and otherwise Python.
"""

from gradientmail.events.shell import THIS_RUN, Blank, advised_in_shell, as_flag
from gradientmail.events.spelling import is_in_shell

FUNCTIONS = ("status", "list", "report", "export", "fork", "stop", "delete")
"""The commands that are also functions of the package."""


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


def option(name: str, value: object = None) -> str:
    """Spell one of the ``options`` of ``advised``: ``--like`` or ``like=``, with any ``value``."""
    if is_in_shell():
        return as_flag(name, True if value is None else value)
    return f"{name}=" if value is None else f"{name}={value!r}"
