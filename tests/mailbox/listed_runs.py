"""``gradientmail list`` and ``delete``, for the tests of each kind of store."""

import asyncio
import json

from tests.core.exchange.wire import recorded

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.mailbox.browsing import url_below


def check_list_and_delete(url, capsys, *, is_bucket=True):
    """Put two runs below the empty prefix ``url``, find them, and delete the outer one."""

    def listed(address):
        capsys.readouterr()
        assert main(["list", address, "--json"]) == 0
        return {run["url"]: run["round"] for run in json.loads(capsys.readouterr().out)}

    async def fill():
        await asyncio.gather(*(box.put_if_absent(key, data) for key, data in objects.items()))

    run = recorded("f32-default", "**/*.*")
    needed = {
        key: run[key] for key in run if key.startswith(("manifest", "rounds/", "blobs/init/"))
    }
    kept = {f"a b/fork/{key}": data for key, data in needed.items()} | {"a b/notes.txt": b"mine"}
    objects = {f"a b/{key}": data for key, data in needed.items()} | kept
    box = gm.open_mailbox(url)
    asyncio.run(fill())
    outer = url_below(url, "a b")
    inner = url_below(url, "a b/fork")

    assert sorted(asyncio.run(box.folders("a b/"))) == ["blobs", "fork", "rounds"]
    assert listed(url) == {outer: 8, inner: 8}
    if is_bucket:
        whole_bucket = "/".join(url.split("/")[:3]) + "?" + url.partition("?")[2]
        assert listed(whole_bucket).items() >= {outer: 8, inner: 8}.items()
    assert main(["delete", outer, "--yes"]) == 0
    assert set(asyncio.run(box.list(""))) == kept.keys()
    assert listed(url) == {inner: 8}
