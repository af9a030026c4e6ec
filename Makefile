# The Python that creates .venv: that of .python-version, if it is installed. To change it, run `make clean` first.
PYTHON ?= $(or $(shell command -v python$$(cat .python-version)),python3)
# The Python of `make test-newest`.
NEWEST_PYTHON ?= python3.15
# The Python of `make peers`: the last one for which torchft has a build.
PEERS_PYTHON ?= 3.13
# Further flags for the tests: make test PYTEST_FLAGS="-k diloco".
PYTEST_FLAGS ?=
# For `make thesis`: the time budget, the folder of the datasets, the results folder, and further flags.
MINUTES ?= 60
DATA_DIR ?=
OUT ?= runs/thesis
THESIS_FLAGS ?=
BIN := .venv/bin
STAMP := .venv/.installed
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# uv takes a third of the time; pip is the fallback for mirrors that uv does not know.
install = $(BIN)/uv pip install --quiet --python $(BIN)/python $(addprefix --find-links=,$(PIP_FIND_LINKS)) \
	--editable $(1) || $(PIP) --editable $(1)
# Not every shell expands the ~ in `make thesis OUT=~/runs`.
path = "$(1:~/%=$(HOME)/%)"
install_for_accelerator = @for extra in $$($(BIN)/python -m experiments.accelerator); do $(MAKE) -s $(STAMP)-$$extra; done
# Debian's Python lacks ensurepip, but may have a pip that can install itself elsewhere.
create_venv = @if $(PYTHON) -c 'import ensurepip' 2>/dev/null; then $(PYTHON) -m venv $(1); else \
	$(PYTHON) -m venv --without-pip $(1) && $(PYTHON) -m pip --python $(1)/bin/python install --quiet pip || { \
	echo "error: $(PYTHON) lacks ensurepip, so it cannot create $(1). On Debian and Ubuntu, run: apt-get install" \
	"$$($(PYTHON) -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])'). Or name another: make PYTHON=python3.15" >&2; \
	exit 1; }; fi

# The tests start Python many times, which is slow without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo thesis setup oracles setup-all peers test test-slow test-devices test-lowest test-newest gpu-compile lint docs dist clean

demo: $(STAMP)  ## compares protocols on digits: a table and a plot
	$(BIN)/gossip-jax demo

thesis: $(STAMP)  ## downloads the data, trains the thesis's rows for MINUTES, and writes a report; it resumes
	$(install_for_accelerator)
	$(BIN)/python -m experiments.reproduce --minutes $(MINUTES) --out $(call path,$(OUT)) --jobs auto --report \
		--tables mnist_protocols mnist_alpha mnist_pairing mnist_period cifar10_protocols \
		--download $(if $(DATA_DIR),--data-dir $(call path,$(DATA_DIR))) $(THESIS_FLAGS)

setup: $(STAMP)-dev  ## creates .venv with the tools for development

oracles: setup $(STAMP)-oracles  ## adds torch and transformers, which some slow tests compare with

setup-all: oracles $(STAMP)-docs  ## installs all that the default and the slow tests need

peers: .venv/.created  ## installs PyTorch and torchft into .venv-peers, for `python -m experiments.race`
	$(BIN)/uv venv --quiet --clear --python $(PEERS_PYTHON) .venv-peers
	$(BIN)/uv pip install --quiet --python .venv-peers/bin/python --group peers

# Work stealing keeps the tests of a file in one process, where they share their compiled programs.
test: $(STAMP)-test  ## the default tests
	$(BIN)/python -m pytest -n 2 --dist worksteal -m "not slow" --durations=15 $(PYTEST_FLAGS)

# Three at a time, since many of them wait for other processes.
test-slow: setup $(STAMP)-docs  ## the slow tests, which include the wheel and the site
	$(BIN)/python -m pytest -n 3 --dist worksteal -m slow --durations=30 $(PYTEST_FLAGS)

test-devices: $(STAMP)-test  ## compares protocols and trainer with their references on this host's devices
	$(install_for_accelerator)
	$(BIN)/python -m pytest -m every_platform --real-devices $(PYTEST_FLAGS)

test-newest: .venv-newest/.installed  ## the default tests on the newest Python
	.venv-newest/bin/python -m pytest -n 2 --dist worksteal -m "not slow" $(PYTEST_FLAGS)

test-lowest: .venv-lowest/.installed  ## the default tests at the lowest declared versions
	.venv-lowest/bin/python -m pytest -n 2 --dist worksteal -m "not slow" $(PYTEST_FLAGS)

gpu-compile: .venv-gpu/.installed  ## compiles for eight GPUs without one; Linux, 6 GB
	.venv-gpu/bin/python -m experiments.bench.gpu

lint: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports
	$(BIN)/pyright

docs: $(STAMP)-docs  ## builds the site into site/; a broken link or reference fails
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict
	@echo "to view it: $(BIN)/python -m http.server --directory site"

dist: setup  ## builds and checks the wheel and the source archive, in dist/
	rm -rf dist
	$(BIN)/python -m build
	$(BIN)/twine check --strict dist/*

clean:
	rm -rf .venv .venv-gpu .venv-lowest .venv-newest .venv-peers .pythons site

.venv/.created:
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "gossip_jax needs Python 3.14 or newer; name one: make PYTHON=python3.14")'
	$(call create_venv,.venv)
	-$(PIP) uv
	touch $@

.venv-lowest/.installed: pyproject.toml .venv/.created
	rm -rf .venv-lowest
	$(BIN)/uv venv --quiet --python $(BIN)/python .venv-lowest
	$(BIN)/uv pip install --quiet --python .venv-lowest/bin/python --resolution lowest-direct --editable '.[test]'
	touch $@

.venv-newest/.installed: pyproject.toml .venv/.created
	rm -rf .venv-newest
	$(BIN)/uv venv --quiet --python $(NEWEST_PYTHON) .venv-newest
	$(BIN)/uv pip install --quiet --python .venv-newest/bin/python --editable '.[test]'
	touch $@

# JAX is pinned because the bounds on memory are those of one compiler.
.venv-gpu/.installed: pyproject.toml
	$(call create_venv,.venv-gpu)
	.venv-gpu/bin/python -m pip install --quiet --disable-pip-version-check --no-cache-dir --editable '.[cuda12,finetune]' jax==0.12.2
	touch $@

$(STAMP): pyproject.toml .venv/.created
	$(call install,.)
	touch $@

$(STAMP)-%: pyproject.toml .venv/.created
	$(call install,'.[$*]')
	touch $@
