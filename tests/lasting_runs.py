"""Lets a test prepare a run without training it."""


def leave_lasting_run(session):
    """Close the session, so that its run stays without a commit. It would be a failed attempt."""
    with session:
        session.state_dict()  # a run stays if a checkpoint may need it
