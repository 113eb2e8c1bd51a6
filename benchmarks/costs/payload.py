"""Times sealing and opening payloads, the codecs and the folder mailbox, each against a baseline.

``uv run benchmarks/costs/payload.py [--json] [--mb 64] [--backend numpy]``
"""

import argparse
import asyncio
import tempfile
from functools import partial
from pathlib import Path

import numpy as np
import torch
import zstandard
from measure import Floor, median_seconds, show, wall_seconds

import gradientmail as gm
from gradientmail.arithmetic.operations import convert
from gradientmail.arithmetic.stored import Stored, blank
from gradientmail.backend import Backend, MlxBackend, NumpyBackend, TorchBackend
from gradientmail.core.exchange import compression
from gradientmail.core.exchange.payload import PayloadLayout, sha256_hex
from gradientmail.mailbox.filesystem.staging import flush
from gradientmail.utils.buffers import HOST
from gradientmail.utils.schema import TensorSpec

BACKENDS: dict[str, type[Backend]] = {
    "torch": TorchBackend,
    "numpy": NumpyBackend,
    "mlx": MlxBackend,
}


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--mb", type=int, default=64)
    parser.add_argument("--backend", choices=BACKENDS, default="numpy", help="of the codecs")
    args = parser.parse_args()
    torch.set_num_threads(1)
    nbytes = args.mb * 10**6
    floor = Floor(nbytes)
    pool = HOST
    backend = BACKENDS[args.backend]()
    layout = PayloadLayout([TensorSpec("w", "F32", (nbytes // 4,))])
    buffer = layout.blank(pool.take)
    slot = layout.slots["w"]
    memory = buffer[slot.start : slot.stop]
    np.frombuffer(memory, np.float32)[:] = np.random.default_rng(0).standard_normal(nbytes // 4)
    rows: list[dict[str, object]] = []

    def row(case: str, seconds: float, bare: float, limit: str) -> None:
        rows.append(
            {
                "case": case,
                "ms": round(seconds * 1e3, 1),
                "floor_ms": round(bare * 1e3, 1),
                "ratio": round(seconds / bare, 2),
                "floor": limit,
            }
        )

    row("hash", median_seconds(lambda: sha256_hex(buffer)), floor.hash, "sha256")
    with tempfile.TemporaryDirectory() as folder:
        mailbox = gm.FilesystemMailbox(folder)
        keys = iter(range(1000))
        run = asyncio.Runner()
        path = Path(folder) / "plain"
        warm = bytearray(buffer.nbytes)

        def put() -> None:
            run.run(mailbox.put_if_absent(f"blob/{next(keys)}", buffer))

        def write(*, flushed: bool) -> None:
            with path.open("wb", buffering=0) as file:
                file.write(buffer)
                if flushed:
                    flush(file.fileno())

        def read() -> None:
            with path.open("rb", buffering=0) as file:
                file.readinto(warm)

        def tidy() -> None:
            path.unlink(missing_ok=True)
            run.run(mailbox.delete(run.run(mailbox.list("blob/"))))

        run.run(mailbox.put_if_absent("kept", buffer))
        took, flushed, kept = wall_seconds(
            put, partial(write, flushed=True), partial(write, flushed=False), after=tidy
        )
        row("folder put, wall", took, flushed, "write a file to the disk, wall")
        row("folder put, wall", took, kept, "write a file, not flushed, wall")
        write(flushed=False)
        got, bare = wall_seconds(lambda: run.run(mailbox.get("kept")), read)
        row("folder get, wall", got, bare, "read it, wall")
        run.close()
    tensor = Stored("F32", nbytes // 4, memory)
    for dtype, packed, scales in (("F8_E4M3", nbytes // 4, 4), ("F4", nbytes // 8, nbytes // 128)):
        coded = Stored(dtype, tensor.size, pool.take(packed), pool.take(scales))
        encode = median_seconds(partial(convert, backend.device, tensor, coded))
        row(f"encode {dtype}", encode, floor.copy, "copy of the fp32 tensor")
        decode = median_seconds(
            partial(convert, backend.device, coded, blank(tensor.size, pool.take))
        )
        row(f"decode {dtype}", decode, floor.copy, "copy of the fp32 tensor")
    plain = buffer[slot.start : slot.stop]
    shuffled = pool.take(slot.nbytes)
    back = pool.take(slot.nbytes)
    stored = compression.compress(layout, buffer, pool.take)
    bare = median_seconds(lambda: np.copyto(np.asarray(back), np.asarray(plain)))
    shuffle = median_seconds(lambda: compression.shuffle(plain, shuffled, 4))
    row("shuffle", shuffle, bare, "copy into warm memory")
    unshuffle = median_seconds(lambda: compression.unshuffle(shuffled, back, 4))
    row("unshuffle", unshuffle, bare, "copy into warm memory")
    warm = pool.take(slot.nbytes + slot.nbytes // 256 + 1024)
    pack = median_seconds(lambda: compression.compress(layout, buffer, pool.take), repeats=3)
    bare = median_seconds(
        lambda: zstandard.ZstdCompressor(level=1).stream_reader(shuffled).readinto(warm), repeats=3
    )
    row("zstd without the shuffle", pack - shuffle, bare, "zstandard, into warm memory")
    unpack = median_seconds(lambda: compression.decompress(layout, stored, pool.take), repeats=3)
    bare = median_seconds(
        lambda: zstandard.ZstdDecompressor().stream_reader(stored).readinto(warm), repeats=3
    )
    row("unzstd without the unshuffle", unpack - unshuffle, bare, "zstandard, into warm memory")
    show("payload", rows, as_json=args.json)


if __name__ == "__main__":
    main()
