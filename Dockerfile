# gossip_jax for a host with NVIDIA GPUs, which needs their driver and the container toolkit:
#
#   docker build --tag gossip_jax .
#   mkdir -p runs
#   docker run --rm --gpus all --shm-size 1g --user "$(id -u):$(id -g)" --volume "$PWD/runs:/work/runs" \
#       gossip_jax gossip_jax train --out runs/first
#
# On several hosts, add `--network host --env GOSSIP_JAX_SECRET` (docs/machines.md).
#
# Without a GPU, and a few gigabytes smaller:
#
#   docker build --build-arg EXTRAS=experiments,finetune,k8s,ray --tag gossip_jax:cpu .
FROM python:3.14-slim

# cuda12 includes the CUDA libraries.
ARG EXTRAS=cuda12,experiments,finetune,k8s,ray,tensorboard,wandb

# KubeRay's probes may call wget.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install --yes --no-install-recommends wget && rm -rf /var/lib/apt/lists/*

WORKDIR /work
COPY pyproject.toml README.md LICENSE ./
COPY gossip_jax gossip_jax
# pyproject.toml constrains the versions.
# hadolint ignore=DL3013
RUN python -m pip install --no-cache-dir ".[${EXTRAS}]"
# The project's own studies are not in the wheel.
COPY experiments experiments
RUN useradd --create-home --uid 1000 trainer && mkdir runs && chown 1000 runs
USER 1000

# A cache that any user can write.
ENV XDG_CACHE_HOME=/tmp/cache
ENTRYPOINT ["python", "-m"]
CMD ["gossip_jax", "--help"]
