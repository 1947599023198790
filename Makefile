# `make demo` shows Berth's main job on real data. `make test` runs the quick tests, and `make test-all` every check and test.
# Each sets up what it needs in .deps and target; nothing is installed on the machine.
SHELL      := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

CARGO  ?= cargo
PYTHON ?= python3
VENV   := .deps/venv
STAMP  := $(VENV)/.installed
PYTORCH := .deps/frameworks/demo
LINT   := .deps/lint
SPHINX := .deps/docs
PAGE   := frontends/ui/web/node_modules/.installed
BEGAN  := $(shell date +%s)

# Tools that `cargo xtask tools` installed come before the machine's own.
export PATH := $(CURDIR)/.deps/tools/bin:$(PATH)
export BERTH_MOTO_PYTHON ?= $(CURDIR)/.deps/frameworks/cloud/bin/python
export PYTHONDONTWRITEBYTECODE := 1
# Tests are weighed in quarters of a core: .config/nextest.toml.
export NEXTEST_TEST_THREADS ?= $(shell echo $$((4 * $$(nproc))))

.PHONY: help bench-against demo check test test-all test-suites test-system test-release test-long test-install test-published test-serving test-upgrade bench-gateway bench-serving bench-page restarts slurm bench-slurm page picture soak frameworks packages clean
.PHONY: benchmarks train test-distributions test-cloud test-storage bench-storage bench-storage-memory bench-etcd bench-history bench-scripts bench-gpu kubernetes bench-kubernetes image
.PHONY: lint rust-lint fast-tests build sdk-test tiers-test demo-check python-tests doc-tests rust-tests
.PHONY: page-lint licences documentation suites-download suites-build suites-run suites-extra torch-tests released-build soak-tests chaos
.PHONY: api-reference api-check api-breaking
.PHONY: docs prerequisites nextest venv libtorch prometheus

# What the demo runs. `cargo xtask demo` runs its Rust part alone, and would build xtask first.
DEMO := --no-default-features -p berth-cli -p berth-scheduler -p berth-agent -p berth-tests \
    --bin berth --bin berth-scheduler --bin berth-agent --bin demo

# Runs targets one after the other and prints their times.
PHASES  := MAKE=$(MAKE) tests/tiers/phases
# Not `cargo xtask`: with -p its dependencies have other features, and would be built once more.
XTASK   := $(CARGO) run --quiet --locked --bin xtask --
NEXTEST := $(CARGO) nextest run --locked
# The trainer has a suite of its own.
TESTED  := --workspace --exclude berth-train
TORCH   := --features berth-train/torch
# Runs Node in the page's folder, with the programs of a profile first on the PATH.
NODE     = PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/$(1)" && pwd):$$PATH" env -C frontends/ui/web node
KUBE     = dir="$$(cd "$${CARGO_TARGET_DIR:-target}/$(1)" && pwd)"; PATH="$$dir:$$PATH" tests/kubernetes/run

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: prerequisites ## train on real data while a leader and an agent are killed; compare the weights; find a straggler
	@# The packages come while the programs are built.
	@$(MAKE) $(STAMP) $(PYTORCH)/installed & $(CARGO) build --locked --profile quick $(DEMO); wait $$!
	@PATH="$(CURDIR)/$(VENV)/bin:$$PATH" VIRTUAL_ENV="$(CURDIR)/$(VENV)" "$${CARGO_TARGET_DIR:-target}/quick/demo"
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/quick" && pwd):$$PATH" $(PYTORCH)/bin/python tests/stragglers/demo.py
	@echo "$$(($$(date +%s) - $(BEGAN))) s in all, building included"

TRAINER = "$${CARGO_TARGET_DIR:-target}/release/berth-train"
TRAINED = "$${CARGO_TARGET_DIR:-target}/train"
TRAIN_SEED = $(or $(SEED),0)
BACKEND ?= native
# All networks but the placement agent learn from recorded workloads.
NETWORKS ?= $(if $(BERTH_TRACES),sizing packing scaler) agent

train: libtorch ## train the shipped networks, and compare the agent with the rule; SEED=N, NETWORKS="sizing agent", BACKEND=torch
	@$(if $(BERTH_TRACES),,echo "note: without BERTH_TRACES, only the placement agent can be trained")
	@$(CARGO) build --locked --release -p berth-train --features torch
	@mkdir -p $(TRAINED)
	$(if $(filter sizing,$(NETWORKS)),$(TRAINER) train --out $(TRAINED)/sizing --seed $(TRAIN_SEED) --generations 20)
	$(if $(filter packing,$(NETWORKS)),$(TRAINER) packing --out $(TRAINED)/packing --seed $(TRAIN_SEED) --generations 40)
	$(if $(filter scaler,$(NETWORKS)),$(TRAINER) scaler --out $(TRAINED)/scaler-$(TRAIN_SEED).safetensors --seed $(TRAIN_SEED))
	$(if $(filter agent,$(NETWORKS)),$(TRAINER) ppo --backend $(BACKEND) --out $(TRAINED) --seed $(TRAIN_SEED) \
	    $(if $(filter sizing,$(NETWORKS)),--sizing $(TRAINED)/sizing/weights-$(TRAIN_SEED).safetensors))
	$(if $(filter agent,$(NETWORKS)),$(TRAINER) evaluate --suite built-in --artifact $(TRAINED)/weights-$(TRAIN_SEED).safetensors)

# Before `make test`, which has the fast tests too, `make check FAST=` leaves them out.
FAST := fast-tests

check: prerequisites ## for the edit loop: format, lints and the fast tests
	@$(PHASES) 'make check' lint api-check rust-lint $(FAST)

test: prerequisites ## test the pure cores, and each feature briefly on real processes; needs only Rust, a C compiler and Python
	@$(PHASES) 'make test' build python-tests doc-tests rust-tests

# tests/tiers/suites.py defines the suites.
SUITES         := system simulator world cores
RELEASE_SUITES := packages distributions frameworks kubernetes storage cloud web-ui trainer traces

test-suites: prerequisites ## run the suites of CONTRIBUTING.md in one pool; SUITES="system web-ui"
	@$(PYTHON) tests/tiers/suites.py filter $(SUITES) > /dev/null
	@$(PHASES) 'suites $(SUITES)' suites-download suites-build suites-run suites-extra

test-system: ## the other tests of real processes, and the simulations at full size
	@$(MAKE) test-suites SUITES="system simulator world cores"

test-long: ## slow tests: stragglers on real processes, multi-host launchers, more frameworks, many resizes
test-install: ## test that cargo install from git gives a working cluster; rebuilds everything
test-published: ## reproduce published experiments; needs the traces in BERTH_TRACES
test-serving: ## fine-tune a real model, serve it with llama.cpp and query it with OpenAI's client; needs 3 GB
test-storage: ## test object storage against a real S3 server, with faults; needs micromamba
test-cloud: ## test node pools against moto, an imitation of EC2, with faults; needs micromamba
test-distributions: ## run the packages on glibc 2.28; BERTH_PACKAGES=target takes those of `make packages`; needs root, rpm, micromamba
test-upgrade: ## the command lines of earlier releases against today's masters; builds those releases
test-long test-install test-published test-serving test-storage test-cloud test-distributions test-upgrade: test-%:
	@$(MAKE) test-suites SUITES=$*

test-release: ## test packages, accounts, frameworks, Kubernetes, storage, EC2, web UI, trainer and traces; needs Debian, 3 GB
	@$(MAKE) test-suites SUITES="$(RELEASE_SUITES)"

test-all: ## every check and test; takes hours, and needs root
	@$(PHASES) 'make test-all' check api-breaking licences documentation test test-system test-release test-upgrade test-install test-long \
	    test-published test-serving kubernetes

soak: prerequisites ## property tests and the chaos simulation with a new seed; SEED=N repeats a run
	@seed=$(or $(SEED),$$(od -An -N4 -tu4 /dev/urandom | tr -d ' ')); echo "seed $$seed"; \
	SEED=$$seed $(PHASES) "make soak SEED=$$seed" build soak-tests chaos || { \
	    echo "all of it again: make soak SEED=$$seed"; \
	    echo "one test again:  BERTH_SOAK=1 PROPTEST_RNG_SEED=$$seed BERTH_RAFT_FIRST_SEED=$$seed cargo nextest run NAME"; exit 1; }

frameworks: prerequisites ## run real training frameworks on several agents and print the results; installs several gigabytes
	@$(CARGO) xtask frameworks

benchmarks: prerequisites ## measure the tables and the chart of docs/benchmarks.md; SECTIONS="..."; needs root, micromamba, BERTH_TRACES
	@$(PYTHON) tests/benchmarks/run.py $(SECTIONS)

bench-against: prerequisites ## compare speed and memory with COMMIT=..., in alternating runs; ROUNDS=5
	@test -n "$(COMMIT)" || { echo "error: no commit to compare with. hint: make bench-against COMMIT=HEAD~1" >&2; exit 1; }
	@$(CARGO) xtask bench-against $(if $(ROUNDS),--rounds "$(ROUNDS)") "$(COMMIT)"

restarts: prerequisites ## time restarts and in-place resizes, with and without standbys; needs micromamba, the Hugging Face hub
	@$(PYTHON) tests/frameworks/environment.py torch .deps/frameworks/torch
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway --bins
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/release" && pwd):$$PATH" .deps/frameworks/torch/bin/python tests/resizing/bench.py $(PARTS)

slurm: prerequisites ## run the same commands on Berth and a real Slurm, and record Slurm's output; needs root, debootstrap
	@tests/slurm/install-real .deps/slurm
	@$(CARGO) build --locked --bins --tests
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/debug" && pwd):$$PATH" $(PYTHON) tests/slurm/compare.py --record
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/debug" && pwd):$$PATH" $(PYTHON) tests/slurm/teams.py --record

bench-slurm: prerequisites ## benchmark sbatch, srun and squeue against a real Slurm; needs root, debootstrap
	@tests/slurm/install-real .deps/slurm
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway --bins
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/release" && pwd):$$PATH" $(PYTHON) tests/slurm/bench.py $(ROUNDS)

bench-etcd: prerequisites ## compare durable submissions with etcd's puts, in turns; ROUNDS=5; needs micromamba, or ETCD=PATH
	@$(if $(ETCD),,tests/kubernetes/install .deps/kubernetes)
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway --bins
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/release" && pwd):$$PATH" $(PYTHON) tests/bench_etcd.py $(or $(ETCD),.deps/kubernetes/bin/etcd) $(ROUNDS)

bench-storage: prerequisites download-storage ## compare checkpoint transfers with rclone's; MEGABYTES=2000 FILES=10000 ROUNDS=3
	@$(CARGO) bench --locked -p berth-object-store --bench transfer -- $(or $(MEGABYTES),2000) $(or $(FILES),10000) $(ROUNDS)

bench-storage-memory: prerequisites download-storage ## peak memory of large transfers, with 21 GB of disk; MEGABYTES=20000 FILES=100000
	@$(CARGO) bench --locked -p berth-object-store --bench transfer -- memory $(or $(MEGABYTES),20000) $(or $(FILES),100000)

bench-gpu: prerequisites ## stragglers, hangs, weights and the hooks' cost on a real GPU; PARTS="...", RECORD=DIR; PYTHON needs PyTorch
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway --bins
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/release" && pwd):$$PATH" $(PYTHON) tests/gpu/bench.py $(if $(RECORD),--record "$(RECORD)") \
	    $(or $(PARTS),stragglers hangs weights gang cost loads sharing)

bench-scripts: prerequisites ## a master's memory and disk writes for 10,000 pending scripts with a 40 kB environment; JOBS=N
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway --bins
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/release" && pwd):$$PATH" $(PYTHON) tests/slurm/bench_scripts.py $(JOBS)

bench-history: prerequisites ## time queries in histories of 10,000 and 1,000,000 finished jobs; JOBS=N
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway --bins
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/release" && pwd):$$PATH" $(PYTHON) tests/slurm/bench_history.py $(JOBS)

kubernetes: prerequisites ## test the bridge and Helm chart on a real control plane and kubelet; needs root, micromamba, nftables
	@tests/kubernetes/install .deps/kubernetes
	@# --lib puts the stand-in for NVML beside the programs.
	@$(CARGO) build --locked --lib --bins --tests
	@$(call KUBE,debug) $(TESTS)

bench-kubernetes: prerequisites ## compare pods per second with kube-scheduler; SIZE="[--dra] PODS NODES"; needs root, micromamba
	@tests/kubernetes/install .deps/kubernetes
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway --bins
	@$(CARGO) build --locked --release -p berth-kube
	@$(call KUBE,release) tests/kubernetes/bench.py $(SIZE)

image: prerequisites ## build the Helm chart's image into target/berth-image.tar, without a Docker engine
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-sim -p berth-train --bins
	@# By itself, or the features that kube asks of TLS and HTTP would reach the others.
	@$(CARGO) build --locked --release -p berth-kube
	@cd "$${CARGO_TARGET_DIR:-target}" && $(PYTHON) "$(CURDIR)/deploy/image/build" release berth-image.tar

bench-gateway: prerequisites ## compare the gateway's CPU, latency and memory with nginx
	@$(PYTHON) tests/frameworks/environment.py nginx .deps/frameworks/nginx
	@ulimit -n 8192; PATH="$(CURDIR)/.deps/frameworks/nginx/bin:$$PATH" $(CARGO) bench --quiet --locked -p berth-gateway --bench nginx

bench-serving: prerequisites ## one trace with rising and falling load on a live service and in the simulator; 40 minutes; SEED=N
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent -p berth-gateway -p berth-sim --bins
	@PATH="$$(cd "$${CARGO_TARGET_DIR:-target}/release" && pwd):$$PATH" $(PYTHON) tests/serving/bench.py $(SEED)

bench-page: prerequisites $(PAGE) ## benchmark the web UI on 10,000 simulated nodes with 100,000 jobs; NODES=N for fewer
	@$(CARGO) build --locked --release -p berth-cli -p berth-scheduler -p berth-agent --bins
	@$(call NODE,release) tests/bench.js $(NODES)

page: $(PAGE) ## build the web UI into frontends/ui/web/dist, which `berth` embeds; needs Node.js 26
	@cd frontends/ui/web && node build.js dist

picture: $(PAGE) build ## take the README's screenshot of the web UI
	@$(call NODE,debug) tests/picture.js $(CURDIR)/docs/start/page.png

# Not in CARGO_TARGET_DIR, because the package berth-doc names this path.
docs: $(SPHINX)/.installed ## build the manual with navigation and search into target/manual, and check its links
	@$(SPHINX)/bin/python docs/_site/build.py target/manual

packages: prerequisites ## build packages for glibc 2.28 and later into target/packages, a folder that a site can publish
	@$(CARGO) xtask packages

# --- The phases of the tiers; each can be made alone. ---

lint: $(LINT)/.installed ## lint and type-check the Python code
	@$(LINT)/bin/ruff check --quiet . deploy/image/build
	@# berth.v1 needs its stubs, so tests/api checks its types.
	@$(LINT)/bin/mypy --strict --no-error-summary --exclude /v1/ sdk/python/berth sdk/hooks/berth_hooks deploy/image/build deploy/publish.py docs/_site/build.py tests/tiers/suites.py tests/tiers/parallel.py tests/benchmarks

$(LINT)/.installed: tests/lint.txt
	@$(PYTHON) -m venv $(LINT)
	@$(LINT)/bin/python -m pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

$(SPHINX)/.installed: docs/_site/requirements.txt
	@$(PYTHON) -m venv --clear $(SPHINX)
	@$(SPHINX)/bin/python -m pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

api-reference: ## write docs/reference/api from the proto files; fails if anything public lacks a description
	@$(call ENVIRONMENTS,grpc)
	@.deps/frameworks/grpc/bin/python proto/reference/generate.py

api-check:
	@$(call ENVIRONMENTS,grpc)
	@.deps/frameworks/grpc/bin/python proto/reference/generate.py --check
	@.deps/frameworks/grpc/bin/python -m unittest discover --start-directory proto/reference

# The last release's API includes those before it. To renew the file: buf build proto --exclude-source-info -o proto/released.binpb.gz
api-breaking: ## check with buf that the proto files break no release's API; needs micromamba
	@$(call ENVIRONMENTS,buf)
	@.deps/frameworks/buf/bin/buf breaking proto --against proto/released.binpb.gz \
	    || { echo "error: the proto files break the released API. hint: only add to it" >&2; exit 1; }

page-lint: $(PAGE) ## lint and type-check the web UI, and check that frontends/ui/web/dist is up to date
	@cd frontends/ui/web && npx biome check --error-on-warnings && npx tsc && node build.js node_modules/.built
	@diff -rq frontends/ui/web/dist frontends/ui/web/node_modules/.built || { echo "error: the built page is stale. hint: make page" >&2; exit 1; }

$(PAGE): frontends/ui/web/package-lock.json
	@$(NEED); need npm 'install Node.js 26 or newer, with npm'
	@cd frontends/ui/web && npm ci --silent --ignore-scripts
	@touch $@

sdk-test: ## tests of the Python package and the hooks, standard library only
	@PYTHONPATH=sdk/python $(PYTHON) tests/tiers/parallel.py sdk/python/tests
	@PYTHONPATH=sdk/hooks:sdk/python:sdk/python/tests $(PYTHON) tests/tiers/parallel.py sdk/hooks/tests

demo-check: prerequisites $(STAMP) ## the demo's training job by itself: kill, resume, compare
	@PYTHONPATH=sdk/python $(VENV)/bin/python -m unittest discover --start-directory examples/digits --pattern 'test_*.py'

tiers-test:
	@$(PYTHON) -m unittest discover --start-directory tests/tiers
	@$(PYTHON) -m unittest discover --start-directory tests/benchmarks

python-tests:
	@$(MAKE) --jobs --keep-going --output-sync sdk-test demo-check tiers-test

rust-lint:
	@$(XTASK) lints

fast-tests: nextest
	@$(NEXTEST) $(TESTED) --lib --status-level slow

# Tests with real processes start the binaries. They are built together, so that they have the same features.
build:
	@$(MAKE) $(STAMP) & $(CARGO) build --locked $(TESTED) $(addprefix --bin ,berth berth-scheduler berth-agent berth-sim) --tests; wait $$!

# `--doc` ignores `doctest = false`, and would parse every library again. A crate with examples builds its dependencies once more.
LIBRARIES = $(patsubst %/src/lib.rs,%/Cargo.toml,$(wildcard */src/lib.rs */*/src/lib.rs */*/*/src/lib.rs))

doc-tests:
	@for manifest in $$(grep -L '^doctest = false' $(LIBRARIES)); do $(CARGO) test --quiet --locked --doc --manifest-path $$manifest; done

rust-tests: nextest
	@$(NEXTEST) $(TESTED) --tests

licences: .deps/tools/bin/cargo-deny
	@$(XTASK) deny

documentation: docs
	@$(XTASK) docs

# SAMPLED names the suites that run only their quickest test, which needs neither libtorch nor cargo-deb.
WHOLE = $(filter-out $(SAMPLED),$(SUITES))

suites-download: $(addprefix download-,$(WHOLE) $(filter-out trainer,$(SAMPLED)))

# With these files nextest calls no cargo, which is then free for the lints.
METADATA := "$${CARGO_TARGET_DIR:-target}"/nextest

suites-build: nextest $(if $(filter upgrade,$(SUITES)),released-build)
	@$(CARGO) build --locked --bins --tests
	@$(if $(filter packages long,$(WHOLE)),$(XTASK) tools cargo-deb)
	@$(if $(BERTH_PACKAGES),,$(if $(filter distributions,$(SUITES)),$(XTASK) packages --profile quick --out "$${CARGO_TARGET_DIR:-target}/quick-packages"))
	@mkdir -p $(METADATA)
	@$(CARGO) metadata --locked --format-version 1 --no-deps > $(METADATA)/cargo.json
	@$(CARGO) nextest list --locked --tests --list-type binaries-only --message-format json > $(METADATA)/binaries.json

suites-run:
	@$(CARGO) nextest run --cargo-metadata $(METADATA)/cargo.json --binaries-metadata $(METADATA)/binaries.json \
	    --ignore-default-filter --filterset "$$($(PYTHON) tests/tiers/suites.py filter $(SUITES))"

suites-extra: $(if $(filter web-ui,$(SUITES)),page-lint) $(if $(filter trainer,$(WHOLE)),torch-tests)

# Apart from the others, which pack the programs: a packaged trainer links no libtorch.
torch-tests: nextest
	@$(NEXTEST) $(TORCH) --lib --ignore-default-filter --filterset 'package(=berth-train) & test(/^(torch|scaler)::/)'

RELEASES := 1d2f392 539a154 9fb97b12 499c9899 65b8ecb0

released-build: $(RELEASES:%=.deps/released/%/berth)

# They share their dependencies. Cargo tells their sources apart by the time of unpacking.
.deps/released/%/berth:
	@mkdir -p $(@D)/source && git archive $* | tar -x --touch -C $(@D)/source
	@cd $(@D)/source && $(CARGO) build --locked --profile quick --target-dir ../../target -p berth-cli --bin berth \
	    $(addprefix --config profile.quick.,'inherits="dev"' opt-level=0 debug=false debug-assertions=false overflow-checks=false incremental=false)
	@cp .deps/released/target/quick/berth $@

soak-tests: nextest
	@BERTH_SOAK=1 PROPTEST_RNG_SEED=$(SEED) BERTH_RAFT_FIRST_SEED=$(SEED) $(NEXTEST) --tests --profile soak --status-level slow

chaos:
	@"$${CARGO_TARGET_DIR:-target}/debug/berth-sim" chaos --start $(SEED) --seeds 1000
	@"$${CARGO_TARGET_DIR:-target}/debug/berth-sim" chaos --cloud --start $(SEED) --seeds 1000
	@"$${CARGO_TARGET_DIR:-target}/debug/berth-sim" chaos --outages --start $(SEED) --seeds 1000

# --- What the phases need. ---

nextest:
	@$(CARGO) nextest --version > /dev/null 2>&1 || $(XTASK) tools cargo-nextest

# Compiling it takes minutes. `cargo xtask tools` does that if this fails.
.deps/tools/bin/cargo-deny:
	@conda=$$(command -v micromamba || command -v mamba || command -v conda || true); mkdir -p $(@D); \
	"$$conda" create --yes --quiet --prefix "$(CURDIR)/.deps/cargo-deny" --override-channels --channel conda-forge cargo-deny=0.19.0 \
	    && ln -sf ../../cargo-deny/bin/cargo-deny $@ || true

prometheus: .deps/prometheus/usr/bin/promtool

# promtool has a package of its own from Debian 13 on.
.deps/prometheus/usr/bin/promtool:
	@$(NEED); need dpkg-deb 'these tests make and install Debian packages: run them on Debian or Ubuntu'
	@tests/tiers/unpack-debian .deps/prometheus prometheus promtool

# A test installs an environment that is missing here, and its time runs meanwhile.
ENVIRONMENTS = for name in $(1); do $(PYTHON) tests/frameworks/environment.py $$name .deps/frameworks/$$name; done

download-install download-published download-traces download-simulator download-world download-cores: ;

download-system: download-upgrade
	@$(NEED); need ssh 'apt-get install openssh-client'; need rsync 'apt-get install rsync'

download-upgrade:
	@$(call ENVIRONMENTS,grpc notebook)

download-packages: prometheus
	@$(NEED); need systemd-analyze 'apt-get install systemd'; need pgrep 'apt-get install procps'; need ip 'apt-get install iproute2'
	@$(call ENVIRONMENTS,apptainer training mpi mpich dask)

download-distributions:
	@$(NEED); need rpm 'apt-get install rpm'; need ip 'apt-get install iproute2'
	@$(call ENVIRONMENTS,old-glibc python36 python38)

download-frameworks: download-storage
download-frameworks download-long:
	@$(NEED); need pgrep 'apt-get install procps'; need ip 'apt-get install iproute2'
	@$(call ENVIRONMENTS,apptainer training oldest mpi mpich dask slurm grpc grpc-clients)

download-kubernetes:
	@tests/kubernetes/install .deps/kubernetes

download-storage:
	@$(call ENVIRONMENTS,storage)
	@mkdir -p .deps/tools/bin && ln -sf $(addprefix ../../frameworks/storage/bin/,weed rclone) .deps/tools/bin

download-cloud: download-storage
	@$(call ENVIRONMENTS,cloud)

download-web-ui: $(PAGE) $(SPHINX)/.installed
	@$(NEED); need "$${CHROMIUM:-chromium}" 'apt-get install chromium, or name the browser in CHROMIUM'
	@$(call ENVIRONMENTS,sign-in)

download-trainer: libtorch
	@$(NEED); need c++ 'apt-get install g++'

download-serving:
	@$(call ENVIRONMENTS,serving)

venv: $(STAMP) ## install the demo's Python packages into .deps/venv

libtorch: prerequisites ## set up libtorch for PPO training in .deps/libtorch; downloads 0.5 GB unless one is installed
	@$(PYTHON) simulations/train/libtorch.py .deps/libtorch

$(STAMP): examples/digits/requirements.txt
	@echo "installing the demo's Python packages into $(VENV) (once)"
	@$(PYTHON) -m venv $(VENV)
	@$(VENV)/bin/python -m pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

# PyPI has no PyTorch without CUDA's libraries.
$(PYTORCH)/installed: tests/frameworks/environments/demo.yml
	@if command -v micromamba mamba conda > /dev/null; then \
	    echo "installing PyTorch for CPUs into $(PYTORCH) (once)"; $(call ENVIRONMENTS,demo); \
	else \
	    echo "installing PyTorch into $(PYTORCH) (once; 3 GB, or 0.3 GB with micromamba or conda)"; $(PYTHON) -m venv --clear $(PYTORCH); \
	    $(PYTORCH)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile 'torch>=2.6,<2.14' numpy; \
	fi
	@touch $@

NEED = need() { command -v "$$1" > /dev/null || { echo "error: $$1 is missing. hint: $$2" >&2; exit 1; }; }

prerequisites:
	@$(NEED); \
	need $(CARGO) 'install rustup, then open a new shell; rust-toolchain.toml picks the version'; \
	need cc 'install a C compiler, on Debian or Ubuntu: apt-get install gcc libc6-dev'; \
	need git 'install git'; \
	need $(PYTHON) 'install Python 3.9 or newer'; \
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 9))' \
	    || { echo "error: $(PYTHON) is too old. hint: install Python 3.9 or newer, or set PYTHON" >&2; exit 1; }; \
	$(PYTHON) -c 'import ensurepip, venv' 2> /dev/null \
	    || { echo "error: $(PYTHON) has no venv. hint: on Debian or Ubuntu: apt-get install python3-venv" >&2; exit 1; }

clean: ## remove build output; keep the tools and packages in .deps
	@$(CARGO) clean
