"""The proxy that other tests rely on: a store that is away leaves no connection open."""

import asyncio
import contextlib
import gc
import socket

import pytest
from tests.s3.fault_proxy import FaultProxy


@pytest.mark.parametrize("turns", range(8))
def test_stopping_ends_a_connection_at_every_stage_of_accepting(turns):
    with FaultProxy("", connects=False) as proxy, socket.socket() as client:

        async def connect_and_stop():
            client.connect(("127.0.0.1", proxy.port))
            for _ in range(turns):
                await asyncio.sleep(0)
            await proxy._close()

        client.settimeout(10)
        proxy._run(connect_and_stop())
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(1) == b""
    gc.collect()  # a socket that was left open warns here
