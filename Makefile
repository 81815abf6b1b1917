# `make sweep` runs the example sweep and `make test` tests every feature. Each target first
# installs the pinned packages that it needs into .venv. PYTHON=PATH selects the interpreter, and
# TORCH_BUILD=cpu selects PyTorch without CUDA.
PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= python$(PYTHON_VERSION)
VENV := .venv
BIN := $(VENV)/bin
ARGS ?=
PIP_ARGS ?=
# The environment remembers its PyTorch build, so that later commands need not repeat the variable.
TORCH_BUILD ?= $(patsubst $(VENV)/torch-%,%,$(wildcard $(VENV)/torch-*))
TORCH_INDEX ?= https://download.pytorch.org/whl/$(TORCH_BUILD)
# With "auto", tests/conftest.py chooses the number of processes from the cores and the free memory.
TEST_PROCESSES ?= auto
# Huge pages and a heap that grows in large steps shorten the tests' many short processes.
ALLOCATOR := GLIBC_TUNABLES=glibc.malloc.hugetlb=1:glibc.malloc.top_pad=16777216
# A crashed worker ends the session, because pytest-xdist can wait forever after replacing one.
PYTEST := $(ALLOCATOR) $(BIN)/python -m pytest --numprocesses=$(TEST_PROCESSES) --dist=loadfile \
	--max-worker-restart=0
# Without cached bytecode, every subprocess of the tests would compile the package again.
unexport PYTHONDONTWRITEBYTECODE

# Another build of PyTorch needs other CUDA packages than the pinned ones, and selects them itself.
# The builds for CUDA 12 end before the pinned PyTorch, so they take the last version that exists.
UNPINNED := cuda-|nvidia-$(if $(filter cu12%,$(TORCH_BUILD)),|torch|triton)
PINS := $(if $(TORCH_BUILD),$(VENV)/constraints-$(TORCH_BUILD).txt,constraints.txt)
PIP := $(BIN)/python -m pip install --disable-pip-version-check --constraint $(PINS)
UV := PATH="$(abspath $(BIN)):$$PATH" uv pip install --python $(BIN)/python --constraint $(PINS)
# uv is several times as fast as pip, but reads neither pip's configuration nor PIP_ARGS.
ifeq ($(PIP_ARGS),)
install = $(UV) $(1) || { echo "uv could not install the packages, so pip does."; $(PIP) $(1); }
else
install = $(PIP) $(PIP_ARGS) $(1)
endif
# Written out in a `call`, the comma would end the argument.
WITH_TOOLS := ".[dev,docs]"

.PHONY: sweep install test test-slow test-all lint docs constraints clean

sweep: $(VENV)/runtime-installed
	$(BIN)/python sweeps/dfrost_eps.py $(ARGS)

install: $(VENV)/runtime-installed

test: $(VENV)/dev-installed
	$(PYTEST) -m "not slow" $(ARGS)

test-slow: $(VENV)/dev-installed
	$(PYTEST) -m slow $(ARGS)

# `make test` and `make test-slow` in one session, which keeps all processes busy until the end.
test-all: $(VENV)/dev-installed
	$(PYTEST) $(ARGS)

lint: $(VENV)/dev-installed
	$(BIN)/python -m ruff check .
	$(BIN)/python -m ruff format --check .
	$(BIN)/python -m mypy

docs: $(VENV)/dev-installed
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict
	@echo "To read the manual: $(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site"

constraints: $(VENV)/dev-installed
	@head -3 constraints.txt > $(VENV)/constraints.txt
	@$(BIN)/uv pip compile --quiet --universal --python $(BIN)/python --all-extras --no-header \
		--no-annotate $(ARGS) pyproject.toml --output-file constraints.txt
	@cat constraints.txt >> $(VENV)/constraints.txt
	@mv $(VENV)/constraints.txt constraints.txt

# Without python3-venv, or after Ctrl-C, the environment has an interpreter but no pip. After its
# Python was removed, it has no interpreter. It is then created again, and so are its packages.
HAS_INSTALLER := test -x $(BIN)/python$(PYTHON_VERSION) && \
	{ test -x $(BIN)/pip || command -v uv > /dev/null; }
ifeq ($(shell $(HAS_INSTALLER) && echo yes),)
.PHONY: $(VENV)/created
endif

$(VENV)/created:
	@$(PYTHON) --version 2> /dev/null | grep -qF "Python $(PYTHON_VERSION)." || { echo "fedscale needs" \
	"Python $(PYTHON_VERSION), which $(PYTHON) is not; install it, or name it with make PYTHON=PATH." >&2; exit 1; }
	@test ! -x $(BIN)/python || test -x $(BIN)/python$(PYTHON_VERSION) || { echo "$(VENV) has another" \
	"Python than $(PYTHON_VERSION); run make clean, and then this command again." >&2; exit 1; }
	@echo "Creating $(VENV) ..."
	@test -x $(BIN)/python || rm -f $(BIN)/python*
	@$(HAS_INSTALLER) || $(PYTHON) -m venv $(VENV) || { echo "Python cannot create an environment;" \
	"on Debian and Ubuntu, install python$(PYTHON_VERSION)-venv and run make again." >&2; exit 1; }
	@command -v uv > /dev/null || $(BIN)/python -m pip install --disable-pip-version-check \
	--constraint constraints.txt $(PIP_ARGS) --quiet uv || true
	@touch $@

$(VENV)/constraints-$(TORCH_BUILD).txt: constraints.txt | $(VENV)/created
	@sed -E '/^($(UNPINNED))/d' $< > $@

# Only these two packages come from PyTorch's index. The next step installs their dependencies.
$(VENV)/torch-%: $(PINS) $(VENV)/created
	@echo "Installing PyTorch's $* build from $(TORCH_INDEX) ..."
	@$(call install,--index-url $(TORCH_INDEX) --force-reinstall --no-deps torch torchvision)
	@rm -f $(VENV)/torch-*
	@touch $@

$(VENV)/runtime-installed: pyproject.toml constraints.txt $(TORCH_BUILD:%=$(VENV)/torch-%) $(VENV)/created
	@echo "Installing fedscale and its dependencies into $(VENV) ..."
	@$(call install,--editable .)
	@touch $@

$(VENV)/dev-installed: $(VENV)/runtime-installed
	@echo "Installing the test and documentation tools into $(VENV) ..."
	@$(call install,--editable $(WITH_TOOLS))
	@touch $@

clean:
	rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache .hypothesis
