# The Python that creates .venv. To change it, run `make clean` first.
PYTHON ?= python3
BIN := .venv/bin
STAMP := .venv/.installed
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# uv takes a third of the time; pip is the fallback for mirrors that uv does not know.
install = $(BIN)/uv pip install --quiet --compile-bytecode --python $(BIN)/python --editable $(1) || $(PIP) --editable $(1)

# The tests start Python many times, which is slow without cached bytecode.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo setup oracles test test-slow lint docs dist clean

demo: $(STAMP)-plain  ## compares protocols on digits: a table and a plot
	$(BIN)/gossip-jax demo

setup: $(STAMP)-dev  ## creates .venv with the tools for development

oracles: setup  ## adds torch and transformers, which some slow tests compare with
	$(PIP) --no-compile --editable '.[oracles]'

test: $(STAMP)-test  ## the default tests
	$(BIN)/python -m pytest -n 2 -m "not slow"

test-slow: setup $(STAMP)-docs  ## the slow tests, which include the wheel and the site
	$(BIN)/python -m pytest -n 2 --dist worksteal -m slow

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
	rm -rf .venv site

.venv/.created:
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "gossip_jax needs Python 3.11 or newer; name one: make PYTHON=python3.11")'
	$(PYTHON) -m venv .venv
	-$(PIP) uv
	touch $@

$(STAMP)-plain: pyproject.toml .venv/.created
	$(call install,.)
	touch $@

$(STAMP)-%: pyproject.toml .venv/.created
	$(call install,'.[$*]')
	touch $@
