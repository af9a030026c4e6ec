"""Mistakes that a type checker must find: an ignore comment that is not needed is an error."""
# pyright: reportUnnecessaryTypeIgnoreComment=true

import gossip_jax as gj


def mistakes(draw: gj.CommunicationSchedule, round: gj.Round) -> None:
    gj.training.draw_rounds(draw, 1, 5)  # pyright: ignore[reportCallIssue]
    gj.absence.draw_absences(gj.keys.run_key(0), 1, 5, 4)  # pyright: ignore[reportCallIssue]
    gj.health.finite_workers()  # pyright: ignore[reportCallIssue]
    _ = round.peers  # pyright: ignore[reportAttributeAccessIssue]
    gj.place(num_workers="four")  # pyright: ignore[reportArgumentType]
