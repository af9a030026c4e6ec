# ---
# jupyter:
#   kernelspec: {display_name: Python 3, language: python, name: python3}
# ---

# %% [markdown]
# # Which protocol, which graph: look at consensus
#
# The graph and the protocol decide how far the replicas drift apart. Here, sixteen workers first only
# average their parameters, on several graphs. Then they also train, each on a loss of its own.
#
# The **gap** says how fast a graph mixes: 1 means that all workers agree after a single round.

# %%
import jax, jax.numpy as jnp, matplotlib.pyplot as plt, numpy as np, optax
import gossip_jax as gj

W = 16
graphs = [
    gj.graphs.chain(W),
    gj.graphs.ring(W),
    gj.graphs.torus(4, 4),
    gj.graphs.exponential(W),
    gj.graphs.complete(W),
]
for graph in graphs:
    gap, rounds = gj.graphs.spectral_gap(graph), gj.graphs.rounds_to_consensus(graph)
    sent = gj.graphs.messages_per_worker(graph)
    print(f"{graph.name:16} gap {gap:.3f}   1% left after {rounds:3} rounds of {sent:2.0f} messages")

# %% [markdown]
# The function below trains with any protocol, and with any communication schedule. It returns how
# far apart the replicas are after each step: the root mean square of their distances from their mean.


# %%
def distances(protocol, draw, learning_rate, updates=150):
    optimizer = gj.decentralise(optax.sgd(learning_rate), protocol, draw=draw)
    rng = np.random.default_rng(0)
    start = jnp.asarray(rng.normal(size=(W, 20)), jnp.float32)
    own = jnp.asarray(rng.normal(size=(W, 20)), jnp.float32)  # where each worker's loss is least

    def train(params, own):
        def step(carry, _):
            params, state = carry
            moves, state = optimizer.update(params - own, state, params)
            params = optax.apply_updates(params, moves)
            return (params, state), params

        return jax.lax.scan(step, (params, optimizer.init(params)), length=updates)[1]

    replicas = gj.place(W, "vmap").map(train)(start, own)  # [W, T, 20]
    return np.sqrt(((replicas - replicas.mean(axis=0)) ** 2).sum(axis=2).mean(axis=0))


def show(curves, title):
    figure, axes = plt.subplots(figsize=(7, 3.2))
    for name, curve in curves.items():
        axes.semilogy(np.maximum(curve, 1e-6), label=name)
    axes.set_xlabel("step")
    axes.set_ylabel("distance")
    axes.set_title(title)
    axes.legend(fontsize=8)
    figure.tight_layout()


# %% [markdown]
# Without learning, the replicas come together, and the larger the gap of the graph, the faster.

# %%
show(
    {graph.name: distances(gj.dpsgd(), gj.schedules.static(graph), 0.0) for graph in graphs},
    "mixing alone",
)

# %% [markdown]
# With a learning rate, each worker is also pulled towards an optimum of its own. The distance settles
# where this pull and the averaging are in balance.

# %%
show(
    {graph.name: distances(gj.dpsgd(), gj.schedules.static(graph), 0.02) for graph in graphs},
    "training, each on a loss of its own",
)

# %% [markdown]
# Now several protocols on the same problem. With random peers, the replicas stay further apart the
# less often they communicate. Gradient tracking brings them together although their losses differ.

# %%
exponential = gj.graphs.exponential(W)
show(
    {
        "alone": distances(gj.no_communication(), gj.uniform_peers(W, 0), 0.02),
        "elastic_gossip, p = 1/32": distances(
            gj.elastic_gossip(0.5), gj.uniform_peers(W, 1 / 32), 0.02
        ),
        "elastic_gossip, p = 1/4": distances(gj.elastic_gossip(0.5), gj.uniform_peers(W, 1 / 4), 0.02),
        "dpsgd, one-peer exponential": distances(
            gj.dpsgd(), gj.schedules.round_robin(exponential), 0.02
        ),
        "gradient_tracking, exponential": distances(
            gj.gradient_tracking(), gj.schedules.static(exponential), 0.02
        ),
    },
    "protocols",
)
