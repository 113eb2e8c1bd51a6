"""Builds every command that a message advises, so that it can be pasted into a shell."""

import shlex


class Blank(str):
    """A part of a command that the user has to fill in. It is shown without quotes."""

    __slots__ = ()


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
    words = ["gradientmail", command, *map(_positional, (address or THIS_RUN, *arguments))]
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        if value is True:
            words.append(flag)
        elif isinstance(value, dict):
            words += [flag, *(f"{key}={_quoted(each)}" for key, each in value.items())]
        elif str(value).startswith("-"):  # it would be taken for another flag
            words.append(f"{flag}={_quoted(value)}")
        else:
            words += [flag, _quoted(value)]
    return " ".join(words)


def _positional(argument: str) -> str:
    """Only a relative path can begin like a flag."""
    return _quoted(f"./{argument}" if argument.startswith("-") else argument)


def _quoted(value: object) -> str:
    return value if isinstance(value, Blank) else shlex.quote(str(value))
