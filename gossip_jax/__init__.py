"""Decentralised training in JAX: gossip protocols as optax gradient transformations."""

from gossip_jax import compression, functional, graphs, protocols, schedules, spec
from gossip_jax._base import keys, limits
from gossip_jax._base.axis import worker_index
from gossip_jax._training import absence, health, metrics, migration, overlap, training
from gossip_jax._training.decentralise import DecentralisedState, decentralise
from gossip_jax._training.migration import upgrade_state
from gossip_jax._training.stacked import stacked
from gossip_jax._training.workers import IdleDevicesWarning, Mapped, Placement, place
from gossip_jax.graphs import Graph
from gossip_jax.mixing import mixing_matrix
from gossip_jax.protocols._pushing import PushState
from gossip_jax.protocols.all_reduce import all_reduce
from gossip_jax.protocols.choco import ChocoState, choco
from gossip_jax.protocols.corrected_gossip import CorrectionState, corrected_gossip
from gossip_jax.protocols.diloco import CompressedOuterState, OuterState, diloco
from gossip_jax.protocols.dpsgd import dpsgd
from gossip_jax.protocols.elastic_averaging import ElasticAveragingState, elastic_averaging
from gossip_jax.protocols.elastic_gossip import elastic_gossip
from gossip_jax.protocols.exact_diffusion import DiffusionState, exact_diffusion
from gossip_jax.protocols.gosgd import gosgd
from gossip_jax.protocols.gossip_pga import gossip_pga
from gossip_jax.protocols.gossiping_sgd import gossiping_sgd
from gossip_jax.protocols.gradient_tracking import TrackingState, gradient_tracking
from gossip_jax.protocols.local_sgd import local_sgd
from gossip_jax.protocols.no_communication import no_communication
from gossip_jax.protocols.noloco import NolocoState, noloco
from gossip_jax.protocols.post_local_sgd import post_local_sgd
from gossip_jax.protocols.push_sum import push_sum
from gossip_jax.protocols.quasi_global_momentum import QuasiGlobalState, quasi_global_momentum
from gossip_jax.protocols.slowmo import slowmo
from gossip_jax.protocols.sparse_loco import SparseState, sparse_loco
from gossip_jax.protocols.streaming_diloco import StreamingState, streaming_diloco
from gossip_jax.schedules import CommunicationSchedule, pairing, rounds, traffic, uniform_peers
from gossip_jax.schedules.rounds import Round, in_contact, initiated
from gossip_jax.spec._delayed import InFlight, delayed
from gossip_jax.spec._optimizer import apply_gradients
from gossip_jax.spec._protocol import Protocol

__version__ = "0.12.0"

__all__ = [
    "ChocoState",
    "CommunicationSchedule",
    "CompressedOuterState",
    "CorrectionState",
    "DecentralisedState",
    "DiffusionState",
    "ElasticAveragingState",
    "Graph",
    "IdleDevicesWarning",
    "InFlight",
    "Mapped",
    "NolocoState",
    "OuterState",
    "Placement",
    "Protocol",
    "PushState",
    "QuasiGlobalState",
    "Round",
    "SparseState",
    "StreamingState",
    "TrackingState",
    "absence",
    "all_reduce",
    "apply_gradients",
    "choco",
    "compression",
    "corrected_gossip",
    "decentralise",
    "delayed",
    "diloco",
    "dpsgd",
    "elastic_averaging",
    "elastic_gossip",
    "exact_diffusion",
    "functional",
    "gosgd",
    "gossip_pga",
    "gossiping_sgd",
    "gradient_tracking",
    "graphs",
    "health",
    "in_contact",
    "initiated",
    "keys",
    "limits",
    "local_sgd",
    "metrics",
    "migration",
    "mixing_matrix",
    "no_communication",
    "noloco",
    "overlap",
    "pairing",
    "place",
    "post_local_sgd",
    "protocols",
    "push_sum",
    "quasi_global_momentum",
    "rounds",
    "schedules",
    "slowmo",
    "sparse_loco",
    "spec",
    "stacked",
    "streaming_diloco",
    "traffic",
    "training",
    "uniform_peers",
    "upgrade_state",
    "worker_index",
]


def __dir__() -> list[str]:
    """Lists only the public names."""
    return sorted([*__all__, "__version__"])
