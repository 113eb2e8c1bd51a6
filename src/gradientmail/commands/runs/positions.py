"""Finds where each data set of a run stood at one of its rounds, so that a fork goes on there."""

from collections.abc import Callable
from dataclasses import replace

from gradientmail.commands.runs.records import read_records
from gradientmail.errors import ProtocolError
from gradientmail.features.sharding.cursors import Cursor, read_cursor
from gradientmail.features.sharding.keys import CURSORS, cursor_key, parse_cursor_key
from gradientmail.features.sharding.upgrade.grants import uncommitted
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import ExtendedRun


async def cursors_at(
    exchange: ExtendedExchange,
    run: ExtendedRun,
    last: int,
    on_damage: Callable[[ProtocolError], None],
) -> dict[str, Cursor]:
    """Return each data set's cursor for a fork that starts from round ``last``.

    It has no end, since the fork may have another length.
    """
    fragments = len(run.fragments)
    ledger = run.ledger(await read_records(exchange, range(last + 1)[-fragments:]))
    found = dict[str, Cursor]()
    keys = filter(None, map(parse_cursor_key, await exchange.keys(CURSORS)))
    for name, kind, number in sorted(keys, key=lambda key: (key[1] == "past", -key[2])):
        if name in found or (kind == "past" and number > last + 1):
            continue
        try:
            cursor = await read_cursor(exchange.mailbox, cursor_key(name, number, kind))
        except ProtocolError as error:
            on_damage(error)
            continue
        if cursor is None or cursor.round > last + 1:
            continue
        held = ledger.everywhere(name)
        end = max(cursor.end, *(stop for _, stop in held), 0)
        spans = ((cursor.end, end),)
        for grant in cursor.grants:
            spans += await uncommitted(grant, exchange.readable_round, fragments, last + 1)
        cursor = cursor.freeing(spans, held)
        found[name] = replace(cursor, end=end, round=0, grants=(), start=None, stop=None, goal=None)
    return found
