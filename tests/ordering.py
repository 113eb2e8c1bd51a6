"""The order of the tests, which keeps all cores busy until the end.

xdist cuts the list of tests into equal parts, one for each worker. A worker that has finished its
part takes tests from the end of another's. So each part begins with slow tests that share their
servers and imports, and ends with quick ones.
"""

LANES = (
    ("processes/", "test_examples", "benchmarks/test_link", "mailbox/s3/test_processes"),
    ("mailbox/s3/", "commands/", "launch/"),
    ("session/ranks/", "backend/", "mailbox/", "patterns/", "docs/"),
    ("benchmarks/", "core/syncer/aggregation/test_killed_closer", "session/test_", "simulation/"),
)
"""The files and folders that each of four workers begins with. The first match counts."""


def ordered(items):
    """The same tests, lane after lane. All other tests pad the lanes to equal lengths."""
    found = {f"tests/{start}": [] for lane in LANES for start in lane} | {"": []}
    for item in items:
        found[next(filter(item.nodeid.startswith, found))].append(item)
    result = []
    rest = found[""]
    end = 0
    for number, lane in enumerate(LANES):
        end += (len(items) - end) // (len(LANES) - number)
        result += [item for start in lane for item in found[f"tests/{start}"]]
        room = max(0, end - len(result))
        result = result + rest[:room]
        rest = rest[room:]
    assert len(result) == len(items)
    return result
