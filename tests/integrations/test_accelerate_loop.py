"""A script's own loop, with Accelerate's wrappers around its loader, optimizer and scheduler."""

import os

import torch.distributed as dist
from accelerate import Accelerator
from tests.session.loop.scripts import Script, commit, run_at, values
from tests.session.ranks.launch import on_ranks
from torch.optim.lr_scheduler import LambdaLR


def rank_trains(folder):
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
    script = Script(batch_size=4)
    inner = LambdaLR(script.optimizer, lambda tick: 1 - tick / 100)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    script.model, optimizer, loader, scheduler = accelerator.prepare(
        script.model, script.optimizer, script.loader, inner
    )
    ticks = []

    def note_tick(stepped, *_):
        ticks.append(inner.last_epoch if stepped.param_groups[0]["lr"] else None)

    with script.session(folder, optimizer=optimizer, scheduler=scheduler) as session:
        loader = session.shard(loader, accumulation=2)
        for _ in session.epochs(4, max_steps=21):
            for rows in loader:
                with accelerator.accumulate(script.model):
                    accelerator.backward(script.loss(rows))
                    with script.optimizer.register_step_pre_hook(note_tick):
                        optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
        return ticks, session.samples_seen, values(script.model).tolist()


def test_two_ranks_join_late_and_their_scheduler_moves_twice_in_a_step(tmp_path):
    run_at(15, 21, samples=16, store=tmp_path, paces=(2,))
    first, second = on_ranks(2, rank_trains, tmp_path)
    ticks = list(range(30, 42, 2))
    assert first == second == (ticks, 21 * 16, commit(tmp_path).tolist())
