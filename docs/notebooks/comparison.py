# ---
# jupyter:
#   kernelspec: {display_name: Python 3, language: python, name: python3}
# ---

# %% [markdown]
# # A table of the thesis, and one of your own
#
# This notebook installs gossip_jax, trains rows of the thesis's main table, and then compares protocols
# on a Flax model of its own. It needs a kernel with Python 3.14 or newer, and no checkout.
#
# ## Install
#
# Upload the wheel `gossip_jax-VERSION-py3-none-any.whl` to the notebook's folder. The next cell
# installs it. That may replace the host's JAX, so the cell also installs the matching plugin for the
# host's GPUs or TPUs. If this session has imported JAX already, restart it afterwards.

# %%
import glob
import shutil
import subprocess
import sys
from importlib.util import find_spec

pip = [sys.executable, "-m", "pip", "-q"]
cuda = [name for name in ("cuda12", "cuda13") if find_spec(f"jax_{name}_plugin")]
cuda = cuda or (["cuda12"] if shutil.which("nvidia-smi") else [])  # it runs on the drivers of both
extras = ",".join(["pandas", *cuda[:1], *(["tpu"] if find_spec("libtpu") else [])])
for wheel in glob.glob("gossip_jax-*.whl"):
    subprocess.run([*pip, "install", f"./{wheel}[{extras}]"], check=True)
    for name in cuda[1:]:  # JAX cannot load two
        subprocess.run([*pip, "uninstall", "-y", f"jax-{name}-plugin", f"jax-{name}-pjrt"], check=True)

# %% [markdown]
# ## Rows of the thesis
#
# A row is named by its protocol, its number of workers and p: `EG-4-0.031` is Elastic Gossip on four
# workers with p = 1/32, and `AR-4` is All-reduce. These runs are shortened, to take minutes on a
# CPU. With `shortened = {}` they last the thesis's 100 epochs, and show beside its published scores.

# %% tags=["parameters"]
out = "runs"  # choose a folder that outlives the session
rows = ["AR-4", "EG-4-0.031", "NC-4"]
shortened = {"epochs": 4, "train_examples": 5120}
seeds = 3  # of your own table, below

# %% [markdown]
# You may stop the next cell. When you run it again, it resumes, with the same result.

# %%
from gossip_jax import runner

thesis = runner.table("thesis:mnist_protocols", rows=rows, out=out, download=True, **shortened)
thesis

# %%
thesis.plot("accuracy")

# %% [markdown]
# ## Your own model
#
# A `Task` holds the data, a function that initialises the parameters, and a loss. The table has a row
# for each of three protocols and three values of p. Rows that differ only in p share a compiled
# program. If you edit the model and run the cell again, the table is trained anew.

# %%
import flax.linen as nn, numpy as np, optax

x = np.random.default_rng(0).normal(size=(3000, 8)).astype(np.float32)
y = (x[:, 0] * x[:, 1] > 0).astype(np.int32)
model = nn.Sequential([nn.Dense(64), nn.relu, nn.Dense(2)])
task = runner.Task(
    data=runner.Dataset(train=(x[:2000], y[:2000]), test=(x[2000:], y[2000:])),
    init=lambda key: model.init(key, x[:1]),
    loss=lambda w, b: optax.softmax_cross_entropy_with_integer_labels(
        model.apply(w, b[0]), b[1]
    ).mean(),
)
protocols, ps = ["elastic_gossip", "gossiping_sgd", "gosgd"], [1 / 64, 1 / 16, 1 / 4]
grid = {f"{name} {p:.3f}": {"protocol": name, "p": p} for name in protocols for p in ps}
settings = {"workers": 4, "epochs": 20, "learning_rate": 0.1, "momentum": 0.9}
mine = runner.table({"title": "XOR", "settings": settings, "rows": grid}, task, seeds=seeds, out=out)
mine

# %% [markdown]
# `runs` is a DataFrame with a line for each run, and `curves` one with a line for each validation.

# %%
mine.runs.pivot_table("mean_worker_loss", index="p", columns="protocol")

# %%
mine.plot("against-p")

# %% [markdown]
# ## The report
#
# `load_results` reads the folder, also in a later session, and trains nothing. The report has both
# tables, with the thesis's published scores, as one page that you can download.

# %%
runner.load_results(out).report(html="report.html")
