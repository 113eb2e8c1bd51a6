"""Derives a node's settings from the arguments of its session, its ranks and its machine."""

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from gradientmail.features.scratch.machine import cores, spare_cores
from gradientmail.node.settings import ExtendedSettings
from gradientmail.session.slurm import array_task_id
from gradientmail.session.worker import SessionArguments
from gradientmail.utils import open_sessions

if TYPE_CHECKING:
    from gradientmail.session.ranks.leader import Leader


def settings_for(options: Mapping[str, object], leader: "Leader | None") -> ExtendedSettings:
    """Check the node's options, and add what depends on its ranks and its machine."""
    processes = [open_sessions.process_tag()]
    local_ranks = 1
    if options["learner_id"] is None:
        options = {**options, "learner_id": array_task_id()}
    if leader is not None:
        members = leader.link.members
        processes += members.processes
        local_ranks = members.on_this_machine
        if options["learner_id"] is None:
            options = {**options, "learner_id": members.learner_id}
    settings = ExtendedSettings.from_arguments(options)
    threads = settings.threads or spare_cores(cores(), local_ranks)
    return replace(settings, processes=tuple(processes), threads=threads, local_ranks=local_ranks)


def is_for_published_nodes(arguments: SessionArguments) -> bool:
    """Whether the published implementation could join a new run, if that averages no buffers."""
    algorithm = arguments.algorithm
    if algorithm is None or algorithm.automatic is not None or arguments.binding.optimizers:
        return False
    return "format" not in algorithm.to_json()
