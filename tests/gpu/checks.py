"""What some situations must show besides the usual result. Their programs record these figures."""

from tests.gpu.weights import distance


def at_most_plain(lab, figure, *, factor=1, plus=0):
    """Require that no node's ``figure`` exceeds factor × the plain script's + plus."""
    lab.show(figure)
    bound = factor * lab.result("plain")[figure] + plus
    for name in lab.nodes:
        lab.require(lab.result(name)[figure] <= bound, f"{figure} of {name} is above {bound:g}")


def average_keeps_up(lab):
    at_most_plain(lab, "ema_loss", factor=1.1)


def no_more_graphs(lab):
    at_most_plain(lab, "graphs")


def no_more_graphs_or_skips(lab):
    at_most_plain(lab, "graphs")
    at_most_plain(lab, "skips")


def compiled_step_follows_schedule(lab):
    at_most_plain(lab, "graphs", plus=2)
    lab.show("rate")
    for name in lab.nodes:
        difference = abs(lab.result(name)["rate"] - lab.result("plain")["rate"])
        lab.require(difference < 0.1, f"the last learning rate of {name} is off")


def equals_plain_script(lab):
    difference = distance(lab.weights("a"), lab.weights("plain"))
    lab.figures.append(f"from_plain={difference:.2g}")
    lab.require(difference <= 1e-5, "the weights differ from the plain script's")


def show_memory(lab):
    """A step that runs out of memory raises, so these figures need no bound."""
    for figure in "limit_mib", "training_mib", "refusals":
        lab.show(figure)


def scale_has_fallen(lab):
    lab.show("halvings")
    for name in lab.nodes:
        lab.require(lab.result(name)["halvings"] > 0, f"no step of {name} has overflowed")


def steps_have_overflowed(lab):
    lab.show("overflows")
    for name in lab.nodes:
        lab.require(lab.result(name)["overflows"] >= 3, f"few steps of {name} have overflowed")


def never_waits(lab):
    lab.show("waits")
    lab.show("waiting_steps")
    for name in lab.nodes:
        for site, count in lab.result(name)["sites"]:
            lab.failures.append(f"{name} waited {count} times at {site}")
