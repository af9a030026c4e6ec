"""The pictures of the documentation, as SVG that takes the color of the text around it.

`PYTHONPATH=. python docs/site/pictures.py` writes those that README.md shows into docs/figures.
"""

import functools
import html
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np

import gossip_jax as gj
import runs
from gossip_jax.graphs import measures
from gossip_jax.runner.config.schedules import make_graph

COLORS = ("#1f77b4", "#ff7f0e", "#2ca02c", "#d62728", "#9467bd", "#8c564b", "#e377c2", "#17becf")
FIGURES = Path(__file__).parents[1] / "figures"
Points = Sequence[Sequence[float]] | Sequence[np.ndarray] | np.ndarray
# A standalone SVG has to detect dark mode itself.
_ALONE = "<style>svg{color:#222}@media(prefers-color-scheme:dark){svg{color:#ddd}}</style>"


def svg(name: str, width: float, height: float, content: Iterable[str]) -> str:
    """Returns a one-line SVG for embedding in a page; `name` is its alternative text."""
    least = f"min-width:{min(width, 480):g}px;" if width > 400 else ""  # scrolls on narrow screens
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:g} {height:g}" role="img" '
        f'aria-label="{html.escape(name)}" font-family="sans-serif" font-size="11" fill="currentColor" '
        f'stroke="none" '
        f'style="max-width:100%;{least}width:{width:g}px;height:auto">{"".join(content)}</svg>'
    )


def text(x: float, y: float, words: str, anchor: str = "middle") -> str:
    """Draws text at a point."""
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{html.escape(words)}</text>'


def line(points: Points, more: str) -> str:
    """A line through points."""
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" {more}/>'


def dot(x: float, y: float, radius: float, more: str = "") -> str:
    """A filled circle."""
    return f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{radius:g}" {more}/>'


def graph(shown: gj.Graph, size: float = 260) -> str:
    """Draws workers on a circle with their edges; directed edges get an arrow."""
    num_workers, middle = shown.num_workers, size / 2
    angles = 2 * np.pi * np.arange(num_workers) / num_workers - np.pi / 2
    at = middle + (middle - 24) * np.stack([np.cos(angles), np.sin(angles)], axis=1)
    sends = {pair for route in range(shown.num_routes) for pair in shown.pairs(route)}
    drawn = []
    for source, receiver in sorted(sends):
        if (receiver, source) not in sends:
            tip = at[receiver] + 13 * _unit(at[source] - at[receiver])
            drawn.append(line([at[source], tip], 'stroke="currentColor" stroke-opacity=".55"'))
            along = _unit(at[source] - at[receiver])
            wings = [tip + 7 * along + side * 3.5 * along[::-1] * (1, -1) for side in (1, -1)]
            corners = " ".join(f"{x:.1f},{y:.1f}" for x, y in (tip, *wings))
            drawn.append(f'<polygon points="{corners}"/>')
        elif source < receiver:
            drawn.append(line([at[source], at[receiver]], 'stroke="currentColor" stroke-opacity=".55"'))
    for worker, (x, y) in enumerate(at):
        drawn.append(dot(x, y, 11, f'fill="{COLORS[worker % 8]}"'))
        drawn.append(f'<g fill="white">{text(x, y + 4, str(worker))}</g>')
    return svg(f"{shown.name}: who sends to whom", size, size, drawn)


def _unit(vector: np.ndarray) -> np.ndarray:
    return vector / np.linalg.norm(vector)


def matrix(weights: np.ndarray, name: str, size: float = 260) -> str:
    """Draws a mixing matrix: rows are receivers, columns are senders, and opacity is weight."""
    num_workers = len(weights)
    cell, edge = (size - 34) / num_workers, 24
    drawn = [text(edge + cell * num_workers / 2, size - 1, "sender"), text(8, 10, "receiver", "start")]
    for i, row in enumerate(weights):
        drawn.append(text(edge - 8, edge + cell * (i + 0.5) - 6, str(i)))
        for k, weight in enumerate(row):
            drawn.append(
                f'<rect x="{edge + k * cell:.1f}" y="{edge - 10 + i * cell:.1f}" '
                f'width="{cell - 1:.1f}" height="{cell - 1:.1f}" fill="#1f77b4" '
                f'fill-opacity="{min(1, abs(weight)):.3f}" '
                f'stroke="currentColor" stroke-opacity=".25"><title>{weight:.3f}</title></rect>'
            )
    return svg(name, size, size, drawn)


def exchanges(received: np.ndarray, name: str, width: float = 680) -> str:
    """Draws a line for each worker over the steps, and one between two workers for each exchange.

    Args:
      received: bool [T, W, W], by receiver and sender.
      name: the alternative text.
      width: in pixels.
    """
    updates, num_workers, _ = received.shape
    gap, left = 20, 24
    step = (width - left - 10) / updates
    drawn = []
    for worker in range(num_workers):
        y = 14 + gap * worker
        ends = [(left, y), (width - 10, y)]
        drawn.append(line(ends, f'stroke="{COLORS[worker % 8]}" stroke-width="1.5"'))
        drawn.append(text(left - 10, y + 4, str(worker)))
    for t, contacts in enumerate(received | received.swapaxes(1, 2)):
        for (i, k), lane in _lanes(np.argwhere(np.triu(contacts))):
            x = left + (t + 0.1) * step + 2.6 * lane
            ends = [(x, 14 + gap * i), (x, 14 + gap * k)]
            drawn.append(line(ends, 'stroke="currentColor" stroke-width="1.4" stroke-opacity=".75"'))
            drawn += [dot(x, y, 2.6) for x, y in ends]
    bottom = 14 + gap * num_workers + 6
    for t in range(0, updates + 1, max(1, updates // 6)):
        drawn.append(text(left + t * step, bottom, str(t)))
    drawn.append(text(width - 10, bottom + 14, "step", "end"))
    return svg(name, width, bottom + 20, drawn)


def _lanes(pairs: np.ndarray) -> list[tuple[tuple[int, int], int]]:
    """Assigns the exchanges of a step to lanes, so that their lines do not overlap."""
    ends: list[int] = []
    placed = []
    for i, k in pairs.tolist():
        lane = next((lane for lane, end in enumerate(ends) if end < i), len(ends))
        ends[lane : lane + 1] = [k]
        placed.append(((i, k), lane))
    return placed


def converging(
    replicas: np.ndarray, name: str, frames: Sequence[int] = (0, 15, 60, 240), is_animated: bool = False
) -> str:
    """Draws frames with the replicas after some steps, and their paths since the previous frame.

    Args:
      replicas: float [T + 1, W, 2].
      name: the alternative text.
      frames: the steps shown.
      is_animated: the replicas retrace their paths, in one frame after the other.
    """
    size, low, high = 165, np.array([-3.4, -1.9]), np.array([1.5, 3.0])
    drawn = []
    for frame, update in enumerate(frames):
        left = frame * (size + 8)
        at = (replicas - low) / (high - low) * (1, -1) * size + (left, size)
        optimum = (-low) / (high - low) * (1, -1) * size + (left, size)
        clip = f'<svg x="{left}" y="0" width="{size}" height="{size}" viewBox="{left} 0 {size} {size}">'
        drawn.append(clip)
        drawn.append(
            f'<rect x="{left + 0.5}" y=".5" width="{size - 1}" height="{size - 1}" fill="none" '
            f'stroke="currentColor" stroke-opacity=".4"/>'
        )
        for level in (0.5, 1.5, 3.0, 5.0, 8.0):
            rx, ry = np.sqrt(2 * level / runs.CURVATURE) * size / (high - low)
            drawn.append(
                f'<ellipse cx="{optimum[0]:.1f}" cy="{optimum[1]:.1f}" rx="{rx:.1f}" ry="{ry:.1f}" '
                f'fill="none" stroke="currentColor" stroke-opacity=".18"/>'
            )
        since = frames[frame - 1] if frame else 0
        for worker in range(replicas.shape[1]):
            color = COLORS[worker % 8]
            way = at[since : update + 1 : max(1, (update - since) // 60), worker]
            drawn.append(line(way, f'stroke="{color}" stroke-opacity=".5"'))
            replica = dot(at[update, worker, 0], at[update, worker, 1], 3.5, f'fill="{color}"')
            if is_animated and frame:
                replica = f"<g>{replica}{_motion(way - at[update, worker], frame, len(frames))}</g>"
            drawn.append(replica)
        for arm in ((7, 0), (0, 7)):  # last, or the replicas would hide it
            drawn.append(
                line([optimum - arm, optimum + arm], 'stroke="currentColor" stroke-width="1.5"')
            )
        drawn.append("</svg>")
        drawn.append(text(left + size / 2, size + 15, f"step {update}"))
    return svg(name, len(frames) * (size + 8) - 8, size + 20, drawn)


def _motion(offsets: np.ndarray, frame: int, num_frames: int) -> str:
    """Moves its parent through offsets [N, 2] in the frame's part of a loop. Otherwise it rests."""
    values = [f"{x:.0f},{y:.0f}" for x, y in offsets]
    values += ["0,0"] * (len(values) * (num_frames - 1))
    return (
        f'<animateMotion values="{";".join(values)}" calcMode="linear" begin="{3 * frame - 2}s" '
        f'dur="{3 * num_frames}s" repeatCount="indefinite"/>'
    )


def of_protocol(name: str) -> str:
    """Draws the replicas under a protocol, with its default schedule."""
    return converging(runs.replicas_of(name), f"Eight replicas under {name}")


def of_graph(name: str) -> str:
    """The replicas of D-PSGD on a graph of eight workers."""
    made = make_graph(name, runs.WORKERS)
    return converging(
        runs.replicas(gj.dpsgd(), _draw(made), updates=60),
        f"Eight replicas on {made.name}",
        (0, 3, 12, 60),
    )


def _draw(made: gj.Graph) -> gj.CommunicationSchedule:
    at_once = measures.supports_all_routes(made)
    return gj.schedules.static(made) if at_once else gj.schedules.round_robin(made)


def matrix_of(name: str) -> str:
    """The mixing matrix of a graph of eight workers, for one round or one period of turns."""
    made = make_graph(name, runs.WORKERS)
    matrices = measures.mixing_matrices(made)
    product = functools.reduce(lambda before, after: after @ before, matrices)
    return matrix(product, f"The mixing matrix of {made.name}")


def committed() -> dict[str, str]:
    """Returns the pictures of docs/figures, by file name."""
    schedule = gj.uniform_peers(runs.WORKERS, 1 / 8)
    gossip = runs.replicas(gj.elastic_gossip(0.5), schedule)
    return {
        "elastic-gossip.svg": converging(
            gossip, "Eight workers with Elastic Gossip come together", is_animated=True
        ),
        "exchanges.svg": exchanges(runs.rounds_of(schedule, 60), "Exchanges of eight workers, p = 1/8"),
    }


if __name__ == "__main__":
    for file, picture in committed().items():
        alone = picture.replace(">", f">{_ALONE}", 1)
        (FIGURES / file).write_text(alone + "\n", encoding="utf-8")
