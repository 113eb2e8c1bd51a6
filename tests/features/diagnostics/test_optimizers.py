"""The hooks on a model's optimizer."""

import torch

import gradientmail as gm


def test_the_checks_are_not_compiled_with_the_optimizers_step():
    model = torch.nn.Linear(16, 8)
    optimizer = torch.optim.Adam(model.parameters())
    traced = []

    def backend(graph, _):
        traced.extend(node.meta.get("stack_trace") or "" for node in graph.graph.nodes)
        return graph.forward

    step = torch.compile(lambda: optimizer.step(), backend=backend)  # noqa: PLW0108
    with gm.Session(model, gm.MemoryMailbox(), optimizer=optimizer) as session:
        for _ in session.steps(4, samples=8, every=()):
            model(torch.randn(8, 16)).sum().backward()
            step()
    assert any("adam.py" in trace for trace in traced)
    assert not any("samples.py" in trace for trace in traced)
