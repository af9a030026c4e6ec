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
# As a file of its own, a picture has to find out by itself whether it is looked at in the dark.
_ALONE = "<style>svg{color:#222}@media(prefers-color-scheme:dark){svg{color:#ddd}}</style>"


def svg(name: str, width: float, height: float, content: Iterable[str]) -> str:
    """A picture in one line, to stand in a page; `name` is read out where it cannot be seen."""
    least = f"min-width:{min(width, 480):g}px;" if width > 400 else ""  # on a phone it is scrolled
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:g} {height:g}" role="img" '
        f'aria-label="{html.escape(name)}" font-family="sans-serif" font-size="11" fill="currentColor" '
        f'stroke="none" '
        f'style="max-width:100%;{least}width:{width:g}px;height:auto">{"".join(content)}</svg>'
    )


def text(x: float, y: float, words: str, anchor: str = "middle") -> str:
    """Words at a point."""
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{html.escape(words)}</text>'


def line(points: Points, more: str) -> str:
    """A line through points."""
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" {more}/>'


def dot(x: float, y: float, radius: float, more: str = "") -> str:
    """A filled circle."""
    return f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{radius:g}" {more}/>'


def graph(shown: gj.Graph, size: float = 260) -> str:
    """Workers on a circle, and who sends to whom: an arrow where nothing comes back."""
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
    """A mixing matrix: its row is who receives, its column who sends, and ink is weight."""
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


def who_talked(received: np.ndarray, name: str, width: float = 680) -> str:
    """Who talked to whom over a run: a line for each worker, and one between two for an exchange.

    Args:
      received: bool [T, W, W], by receiver and sender.
      name: what is read out.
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
    for t, talk in enumerate(received | received.swapaxes(1, 2)):
        for (i, k), lane in _lanes(np.argwhere(np.triu(talk))):
            x = left + (t + 0.1) * step + 2.6 * lane
            ends = [(x, 14 + gap * i), (x, 14 + gap * k)]
            drawn.append(line(ends, 'stroke="currentColor" stroke-width="1.4" stroke-opacity=".75"'))
            drawn += [dot(x, y, 2.6) for x, y in ends]
    bottom = 14 + gap * num_workers + 6
    for t in range(0, updates + 1, max(1, updates // 6)):
        drawn.append(text(left + t * step, bottom, str(t)))
    drawn.append(text(width - 10, bottom + 14, "update", "end"))
    return svg(name, width, bottom + 20, drawn)


def _lanes(pairs: np.ndarray) -> list[tuple[tuple[int, int], int]]:
    """Exchanges of one update, each with a lane in which its line meets no other one."""
    ends: list[int] = []
    placed = []
    for i, k in pairs.tolist():
        lane = next((lane for lane, end in enumerate(ends) if end < i), len(ends))
        ends[lane : lane + 1] = [k]
        placed.append(((i, k), lane))
    return placed


def converging(replicas: np.ndarray, name: str, frames: Sequence[int] = (0, 15, 60, 240)) -> str:
    """A strip: where the replicas are after some updates, and how they came there since the last frame.

    Args:
      replicas: float [T + 1, W, 2].
      name: what is read out.
      frames: the updates shown.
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
        drawn.append(text(optimum[0], optimum[1] + 4, "+"))
        since = frames[frame - 1] if frame else 0
        for worker in range(replicas.shape[1]):
            color = COLORS[worker % 8]
            way = at[since : update + 1 : max(1, (update - since) // 60), worker]
            drawn.append(line(way, f'stroke="{color}" stroke-opacity=".5"'))
            drawn.append(dot(at[update, worker, 0], at[update, worker, 1], 3.5, f'fill="{color}"'))
        drawn.append("</svg>")
        drawn.append(text(left + size / 2, size + 15, f"update {update}"))
    return svg(name, len(frames) * (size + 8) - 8, size + 20, drawn)


def distances(curves: dict[str, np.ndarray], name: str, width: float = 680) -> str:
    """How far apart replicas that only mix are over rounds, on a logarithmic scale.

    Args:
      curves: float [T + 1, W, 2] each, by what it is called.
      name: what is read out.
      width: in pixels.
    """
    height, left, right = 240, 46, width - 190
    low, high = -3.0, 0.5
    drawn = []
    for power in range(int(low), int(high) + 1):
        y = 10 + (high - power) / (high - low) * height
        drawn.append(line([(left, y), (right, y)], 'stroke="currentColor" stroke-opacity=".2"'))
        drawn.append(text(left - 6, y + 4, f"{10.0**power:g}", "end"))
    for number, (called, replicas) in enumerate(curves.items()):
        away = replicas - replicas.mean(axis=1, keepdims=True)
        distance = np.sqrt((away**2).sum(axis=(1, 2)) / replicas.shape[1])
        height_of = np.clip(np.log10(np.maximum(distance, 1e-12)), low, high)
        x = np.linspace(left, right, len(distance))
        y = 10 + (high - height_of) / (high - low) * height
        color = COLORS[number % 8]
        below = np.flatnonzero(distance < 10**low)  # from there on, it would run along the edge
        points = np.stack([x, y], axis=1)[: below[0] + 1 if len(below) else None]
        drawn.append(line(points, f'stroke="{color}" stroke-width="1.5"'))
        drawn.append(
            line(
                [(right + 8, 18 + 17 * number), (right + 24, 18 + 17 * number)],
                f'stroke="{color}" stroke-width="3"',
            )
        )
        drawn.append(text(right + 28, 22 + 17 * number, called, "start"))
    rounds = len(next(iter(curves.values()))) - 1
    for t in range(0, rounds + 1, max(1, rounds // 4)):
        drawn.append(text(left + (right - left) * t / rounds, height + 24, str(t)))
    drawn.append(text((left + right) / 2, height + 40, "round"))
    return svg(name, width, height + 46, drawn)


def update_drawing() -> str:
    """What happens at one update: from graph and key to a round, and from it to new parameters."""
    boxes = (
        (10, "a graph", "who can talk to whom"),
        (185, "a draw", "a law, p, a shared key"),
        (360, "a Round", "who talks at update t"),
        (535, "a protocol", "what they then do"),
    )
    drawn = []
    for x, title, words in boxes:
        drawn.append(
            f'<rect x="{x}" y="12" width="140" height="48" rx="6" fill="#1f77b4" '
            f'fill-opacity=".14" stroke="#1f77b4"/>'
        )
        drawn.append(f'<g font-weight="bold" font-size="13">{text(x + 70, 32, title)}</g>')
        drawn.append(text(x + 70, 50, words))
    for x in (150, 325, 500):
        drawn.append(_arrow([(x, 36), (x + 33, 36)]))
    for worker, y in enumerate((110, 150, 190)):
        color = COLORS[worker]
        drawn.append(dot(26, y, 11, f'fill="{color}"'))
        drawn.append(f'<g fill="white">{text(26, y + 4, str(worker))}</g>')
        drawn.append(text(46, y + 4, "θ  and its own batch", "start"))
        drawn.append(_arrow([(165, y), (240, y)]))
        drawn.append(text(248, y + 4, "gradient → optimizer → u", "start"))
        drawn.append(_arrow([(400, y), (590, y)]))
        drawn.append(text(598, y + 4, "new θ", "start"))
    drawn.append(line([(500, 110), (500, 150)], 'stroke="currentColor" stroke-width="2"'))
    drawn += [dot(500, 110, 4), dot(500, 150, 4)]
    drawn.append(text(508, 134, "exchange of 0 and 1", "start"))
    drawn.append(
        line(
            [(605, 60), (605, 84), (500, 84), (500, 104)],
            'stroke="currentColor" stroke-dasharray="3 3"',
        )
    )
    return svg("From a graph to a round, and from a round to an exchange", 690, 212, drawn)


def _arrow(ends: Sequence[tuple[float, float]]) -> str:
    (x, y) = ends[-1]
    head = f'<polygon points="{x},{y} {x - 7},{y - 4} {x - 7},{y + 4}"/>'
    return line(ends, 'stroke="currentColor"') + head


def of_protocol(name: str) -> str:
    """The replicas of a protocol, in its usual rounds."""
    return converging(runs.replicas_of(name), f"Eight replicas under {name}")


def of_graph(name: str) -> str:
    """The replicas of D-PSGD on a graph of eight workers."""
    made = make_graph(name, runs.WORKERS)
    return converging(
        runs.replicas(gj.dpsgd(), _draw(made), updates=60),
        f"Eight replicas on {made.name}",
        (0, 3, 12, 60),
    )


def _draw(made: gj.Graph) -> gj.Draw:
    at_once = measures.is_mixed_at_once(made)
    return gj.every(made) if at_once else gj.in_turn(made)


def consensus_of_graphs() -> str:
    """Replicas without gradients on several graphs: how soon they agree."""
    names = ("chain", "ring", "star", "torus", "exponential", "base", "complete")
    curves = {}
    for name in names:
        made = make_graph(name, 16)
        curves[made.name] = mixed(made, 40)
    return distances(curves, "Distance of sixteen replicas over rounds, on several graphs")


def mixed(made: gj.Graph, rounds: int) -> np.ndarray:
    """Float [rounds + 1, W, 2]: values that are only mixed."""
    matrices = measures.mixing_matrices(made)
    values = [np.random.default_rng(0).normal(size=(made.num_workers, 2))]
    for number in range(rounds):
        values.append(matrices[number % len(matrices)] @ values[-1])
    return np.array(values)


def matrix_of(name: str) -> str:
    """The mixing matrix of a graph of eight workers, in a round or in a period of turns."""
    made = make_graph(name, runs.WORKERS)
    matrices = measures.mixing_matrices(made)
    product = functools.reduce(lambda before, after: after @ before, matrices)
    return matrix(product, f"The mixing matrix of {made.name}")


def who_talked_by(name: str) -> str:
    """Who talked to whom in sixty updates, by a law of rounds."""
    laws = {
        "uniform_peers": gj.uniform_peers(runs.WORKERS, 1 / 8),
        "pairing": gj.pairing(runs.WORKERS, 1 / 8),
        "in_turn": gj.in_turn(gj.graphs.exponential(runs.WORKERS), period=8),
        "every": gj.every(gj.graphs.ring(runs.WORKERS), period=8),
    }
    return who_talked(runs.rounds_of(laws[name], 60), f"Who talked to whom by {name}")


def of_readme() -> dict[str, str]:
    """The pictures that README.md shows, by file name."""
    alone = runs.replicas(gj.no_communication(), gj.uniform_peers(runs.WORKERS, 0))
    gossip = runs.replicas(gj.elastic_gossip(0.5), gj.uniform_peers(runs.WORKERS, 1 / 8))
    draw = gj.uniform_peers(runs.WORKERS, 1 / 8)
    return {
        "alone.svg": converging(alone, "Eight workers that never talk stay apart"),
        "elastic-gossip.svg": converging(gossip, "Eight workers with Elastic Gossip come together"),
        "who-talked.svg": who_talked(runs.rounds_of(draw, 60), "Who talked to whom, p = 1/8"),
    }


if __name__ == "__main__":
    for file, picture in of_readme().items():
        alone = picture.replace(">", f">{_ALONE}", 1)
        (FIGURES / file).write_text(alone + "\n", encoding="utf-8")
