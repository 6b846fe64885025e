# What needs more than `cargo test --workspace`: minutes of time, or the programs of etcd and Kubernetes, built from pinned Go modules.

TOOLS ?= target/e2e-tools
# Directory of the programs to test. target/mixed and target/explore are built first; another one must hold them, as in .ci/run.
PROGRAMS ?= target/mixed
# `test-all` gives every suite the build of the simulators, and runs tests with the build of .ci/run.
SHARED = $(filter target/explore,$(PROGRAMS))
STATIC = RUSTC_WRAPPER=$(abspath images/rustc-static)
TEST = RUST_TEST_THREADS=$(shell nproc) $(if $(SHARED),$(STATIC) RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings) cargo test --workspace --test integration
E2E = QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) $(PROGRAMS)/e2e
KUBE = QUORATE_KUBE_BIN_DIR=$(abspath $(TOOLS)/bin) $(E2E)
PACKAGES = --workspace --exclude simulator-operator --exclude tonic-prost-build --bins

SEEDS ?= 2000
SECONDS ?= 60
COUNT ?= 2000
# The first seed of the random lives.
FIRST_SEED = $(or $(SEED),$(shell date +%s))

# The main job: install, create, lose a volume, scale, lose quorum, back up continuously to S3, restore.
KUBE_SHORT = install quick-start network-policies volume-deleted scale acknowledged quorum-lost full-recovery continuous rbac
SUITES ?= ci simulate-operator simulate-accidents simulate-obstacles simulate-updates schema-edits chart-values plugin-only store-contract mutants fuzz powercuts e2e-local e2e-stores e2e-kube \
  e2e-full e2e-zones e2e-ipv6 e2e-release e2e-upgrade e2e-arm64 \
  e2e-consumers e2e-gitops e2e-kubernetes-store e2e-kubeadm e2e-dockerfile e2e-install life life-kube life-model soak overload chaos bad-days clients ageing conformance robustness kubernetes-tests

.PHONY: ci test-all list-suites schema-edits chart-values plugin-only store-contract e2e-dockerfile e2e-install \
  help site release explore images dist package tools kube-tools test-images simulate simulate-operator simulate-accidents simulate-obstacles simulate-updates simulate-fleet simulate-upgrade mutants fuzz powercuts \
  e2e-full e2e-zones e2e-ipv6 e2e-release e2e-upgrade e2e-arm64 quick-images demo quick test lint \
  e2e-local e2e-consumers e2e-stores e2e-kube e2e-kube-short e2e-gitops e2e-kubernetes-store e2e-kubeadm life life-kube life-model soak overload costs chaos bad-days clients ageing bench bench-volumes bench-size large conformance robustness kubernetes-tests

EVERYDAY = demo|quick|test|lint|quick-images|images|ci
TARGETS_HELP = grep -hE '^[a-z0-9-]+:.*\#\# ' $(MAKEFILE_LIST) | sed 's/^/  /; s/:[^\#]*\#\# /\t/' | expand -t 24

help:
	@echo 'Everyday commands:'
	@$(TARGETS_HELP) | grep -E '^  ($(EVERYDAY)) '
	@printf '\nReleases, slow suites and benchmarks:\n'
	@$(TARGETS_HELP) | grep -vE '^  ($(EVERYDAY)) '

demo: ## show failures, a repair, a backup and a restore on this machine
	cargo run -- demo

# The unit tests that wait for sockets, disks or real time.
WAITING_TESTS = listener:: peer::tests run::tests read_threads:: local::lock:: summary_has_the_hash_of_a_member

# The operator's simulator has no unit tests, but `--lib` would compile it again.
quick: ## run the deterministic tests, which start no servers
	cargo test --workspace --exclude simulator-operator --quiet --lib --bin quorate --test deterministic -- $(addprefix --skip ,$(WAITING_TESTS))

test: ## run the tests that need only Rust, except the longest simulations
	cargo test --workspace

lint: ## check the format, and run clippy
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings

ci: ## run what every change must pass (needs root and Go)
	$(if $(SHARED),PROGRAMS=) .ci/run

test-all: ## run every suite, one after the other; takes hours (needs root, Go and Node.js; SUITES= selects)
	e2e/tools/packages.sh mkfs.xfs:xfsprogs redis-server:redis-server g++:g++ curl:curl git:git
	$(MAKE) -j1 --keep-going PROGRAMS=target/explore LIMIT=$(or $(LIMIT),3600) $(SUITES)

list-suites:
	@echo $(SUITES)

release: $(if $(SHARED),explore) ## build all programs for the suites into target/mixed, with only the server optimised
ifeq ($(PROGRAMS),target/mixed)
	cargo build --profile mixed $(PACKAGES)
endif

explore: ## build all programs and simulators into target/explore: optimised, with assertions, and static
	$(STATIC) cargo build --profile explore --workspace --bins --test life_model

quick-images: ## build unoptimised images for the tutorial into target/quick-images, from the build of the demo
	PROFILE=dev images/build.sh target/quick-images

images: ## build the images, fully optimised: localhost/quorate, localhost/quorate-server and localhost/etcd
	images/build.sh target/images

site: ## build the manual, with search, into target/site/book (needs mdbook)
	release/site.sh target/site

dist: ## build the files of a release into target/release-files (needs helm and jq)
	release/build.sh

# A package has no [patch] section. Without it, etcd-client needs protoc (crates/shared/tonic-prost-build).
package: ## package the programs and their crates into target/package, and build them from there
	cargo package --workspace --exclude 'simulator*' --exclude power-cut-writer --exclude e2e --exclude test-support --exclude tonic-prost-build \
	  --config 'patch.crates-io.tonic-prost-build.path="crates/shared/tonic-prost-build"'

tools: ## build etcd, etcdctl and etcdutl (needs Go)
	e2e/tools/build.sh $(TOOLS)

kube-tools: ## build Kubernetes, CoreDNS, helm and versitygw (needs Go; KUBERNETES=oldest or 1.34.3 selects another version than the newest)
	KUBERNETES=$(or $(KUBERNETES),newest) e2e/tools/build.sh $(TOOLS) etcd previous kube helm s3

simulate: ## run the server simulator (SEEDS=2000, or MINUTES=480; MODE=liveness for faults that never end)
	cargo run --profile simulate -p simulator --bin simulate -- --mode $(or $(MODE),recovery) \
	  $(if $(MINUTES),--minutes $(MINUTES),--seeds $(SEEDS))

simulate-operator: explore ## run the operator simulator: every fault in every scenario (EVERY=10 for a tenth, LIMIT=1200 seconds)
	target/explore/simulate-operator explore $(or $(EVERY),1) $(or $(LIMIT),86400)

simulate-accidents: explore ## run the operator simulator with combined accidents and little room (SEEDS=2000, SEED=)
	target/explore/simulate-operator --accidents --from $(FIRST_SEED) --seeds $(SEEDS)

simulate-obstacles: ## run the operator simulator with an obstacle that does not end, beside an operator without precautions (SEEDS=2000, SEED=)
	cargo run --profile simulate -p simulator-operator --features mutants --target-dir target/mutants -- \
	  --obstacles --from $(FIRST_SEED) --seeds $(SEEDS)

simulate-updates: ## run the operator simulator with old settings that stop working, beside an operator without a fallback (SEEDS=2000, SEED=)
	cargo run --profile simulate -p simulator-operator --features mutants --target-dir target/mutants -- \
	  --updates --from $(FIRST_SEED) --seeds $(SEEDS)

simulate-fleet: explore ## run the operator simulator with 100 and 1,000 clusters that lose a tenth of their nodes
	target/explore/simulate-operator fleet

simulate-upgrade: explore ## run the operator simulator with 1,000 clusters that get three bad default images and a good one
	target/explore/simulate-operator upgrade

schema-edits: ## set, change and remove every field of both CRDs on the oldest supported API server (SEED=1, VALUES=2 per field)
	e2e/tools/build.sh $(TOOLS) kube
	QUORATE_KUBE_BIN_DIR=$(abspath $(TOOLS)/bin) QUORATE_SEED=$(or $(SEED),1) QUORATE_VALUES=$(or $(VALUES),2) \
	  $(TEST) edits_of_every_field -- --ignored --nocapture

mutants: ## measure how soon the simulators find planted bugs
	cargo run --profile simulate -p simulator --bin simulate --features mutants --target-dir target/mutants -- mutants
	CARGO_TARGET_DIR=target/mutants crates/testing/simulator/check-tests-with-mutants
	cargo test --profile simulate -p simulator-operator --features mutants --target-dir target/mutants --test integration mutants:: -- --nocapture

fuzz: ## fuzz every decoder of external input (SECONDS=60 for each, TARGETS= selects; needs a C++ compiler)
	fuzz/run $(SECONDS) $(TARGETS)

powercuts: release ## cut the power of a disk under load (COUNT=2000; needs root and xfsprogs)
	$(E2E) power-cuts --cuts $(COUNT)

e2e-local: release tools ## run the functional suites that need only local processes
	e2e/tools/build.sh $(TOOLS) previous legacy later kube
	$(E2E) etcdctl
	$(E2E) exchange
	$(E2E) mixed
	$(E2E) older-versions
	$(E2E) engines
	$(E2E) later-versions
	$(E2E) external
	$(E2E) adoption
	$(E2E) doctor
	$(E2E) repair
	$(E2E) recovery
	$(E2E) rotation
	$(E2E) bad-input
	$(E2E) chaos --kills 10 --stalls 3 --blackouts 3

e2e-consumers: release ## run Patroni, and an API server as a Kamaji tenant, through a rolling update (needs root to install PostgreSQL)
	e2e/tools/build.sh $(TOOLS) etcd kube
	e2e/tools/patroni.sh $(TOOLS)
	$(KUBE) consumers --patroni $(TOOLS)/patroni

store-contract: ## test the contract of stores on versitygw, MinIO, SeaweedFS and two emulators (needs micromamba, Node.js and curl)
	e2e/tools/build.sh $(TOOLS) s3 stores clouds
	QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) $(TEST) store_contract:: -- --include-ignored

chart-values: ## render both charts with every mistyped value
	e2e/tools/build.sh $(TOOLS) helm
	QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) CASES=100000 $(TEST) chart_values:: -- --ignored

plugin-only: ## lint the binary without the local runtime, as it is released for macOS
	cargo clippy -p quorate --no-default-features -- -D warnings

e2e-stores: release ## back up to and restore from S3, Azure and Google servers of others (needs Node.js and curl)
	e2e/tools/build.sh $(TOOLS) s3 clouds
	$(E2E) stores

# The programs of `release`, linked statically: they are built sooner than those of `images`.
# They are never distributed, so they need no third-party notices.
test-images: release
	NOTICES=/dev/null $(if $(filter target/mixed,$(PROGRAMS)),PROFILE=mixed,BINARIES=$(PROGRAMS)) images/build.sh target/test-images

e2e-kube: kube-tools test-images ## run the suite on a local three-node Kubernetes (needs root; CASES= selects, TIMES=10 repeats, KILL=1 kills the operator during each case)
	$(KUBE) kube --images target/test-images $(if $(TIMES),--times $(TIMES)) $(if $(KILL),--kill-operator) $(CASES)

e2e-kube-short: test-images ## run the main job on the oldest supported Kubernetes (KUBERNETES=newest selects another one)
	e2e/tools/build.sh $(TOOLS) etcd kube helm s3
	$(KUBE) kube --images target/test-images $(KUBE_SHORT)

e2e-full: kube-tools test-images ## run every procedure at 95% of the quota, and kill a recovery at each file operation (needs root and strace)
	$(E2E) killed-recovery
	$(KUBE) kube --images target/test-images full full-etcd

e2e-zones: kube-tools test-images ## let each of three zones fail in turn, on six nodes with zonal volumes (needs root)
	$(KUBE) kube --images target/test-images zones

e2e-ipv6: kube-tools test-images ## run the main job on a Kubernetes with only IPv6 (needs root)
	FAMILY=6 $(KUBE) kube --images target/test-images --without network-policies $(KUBE_SHORT)

e2e-release: ## build the release files, and test them outside the checkout (needs root; PARTS= selects, see release/test.sh)
	e2e/tools/packages.sh git:git
	e2e/tools/build.sh $(TOOLS) helm
	PATH="$(abspath $(TOOLS)/bin):$$PATH" release/build.sh target/release-files
	TOOLS=$(TOOLS) DRIVER=$(if $(filter-out target/mixed target/explore,$(PROGRAMS)),$(PROGRAMS)/e2e) \
	  CASES='$(or $(CASES),$(KUBE_SHORT))' release/test.sh target/release-files $(PARTS)

e2e-upgrade: test-images ## upgrade from release/previous, roll back, upgrade again, and restore each phase (needs root)
	e2e/tools/build.sh $(TOOLS) etcd kube helm4 s3
	previous=$$(e2e/tools/previous-release.sh $(TOOLS)) && QUORATE_KUBE_PREVIOUS_RELEASE=$$previous \
	  QUORATE_KUBE_HELM=helm-4 $(KUBE) kube --images target/test-images previous-release

e2e-arm64: release ## run arm64 members and backups under qemu, beside amd64 ones (needs root to install the cross-compiler)
	e2e/tools/arm64.sh $(TOOLS)
	$(E2E) arm64 target/arm64/aarch64-unknown-linux-gnu/debug

e2e-dockerfile: ## build the images from a fresh clone with the Dockerfile's builder stage (needs root and buildah)
	e2e/dockerfile.sh

e2e-install: package ## install the binary outside the checkout, from the packages and from a git URL, and run its demo
	e2e/install.sh

e2e-gitops: kube-tools test-images ## let Argo CD, Flux and cert-manager manage clusters (needs root, git and redis-server; MINUTES=60)
	e2e/tools/gitops.sh $(TOOLS)
	QUORATE_KUBE_GITOPS_MINUTES=$(or $(MINUTES),2) $(KUBE) kube --images target/test-images gitops

e2e-kubernetes-store: release kube-tools ## run a Kubernetes that stores its state in three of our members (needs root; NODES=0: without kubelets)
	$(KUBE) kubernetes-store $(if $(NODES),--nodes $(NODES))

e2e-kubeadm: test-images ## follow docs/drop-in.md: switch a kubeadm control plane to our server, operate it, and go back (needs root)
	e2e/tools/packages.sh haproxy:haproxy pgrep:procps
	e2e/tools/build.sh $(TOOLS) previous stacked helm s3
	$(KUBE) kubeadm --images target/test-images

life: release ## take clusters through random losses, rollbacks and drills, and compare their data with a record (LIVES=40, SEED=)
	$(E2E) life --seed $(FIRST_SEED) --seeds $(or $(LIVES),40) --parallel 4

life-kube: kube-tools test-images ## the same on a local three-node Kubernetes (needs root; LIVES=5, SEED=)
	$(KUBE) kube --images target/test-images --seed $(FIRST_SEED) --seeds $(or $(LIVES),5) life

soak: kube-tools test-images ## run three clusters under checked clients and random accidents on a local Kubernetes (needs root; MINUTES=60, SEED=)
	e2e/tools/packages.sh prometheus:prometheus curl:curl
	$(KUBE) kube --images target/test-images --seed $(FIRST_SEED) --minutes $(or $(MINUTES),60) soak

life-model: explore ## the same with simulated members and stores (SEEDS=2000, SEED=)
	QUORATE_SEED=$(FIRST_SEED) QUORATE_SEEDS=$(SEEDS) cargo test --profile explore --workspace --test life_model -- --ignored --nocapture every_life

overload: release costs ## `costs`, more load than three members can serve, idle connections, and bursts and mixes of clients under a memory limit (needs root)
	$(E2E) overload
	$(E2E) bursts
	$(E2E) mixes

costs: release tools ## compare the costs of seeded workloads with release/previous and etcd (needs root; WORKLOADS=40, SEED=, ONLY= selects)
	previous=$$(e2e/tools/previous-release.sh $(TOOLS) $(patsubst debug,dev,$(notdir $(PROGRAMS)))) && \
	  $(E2E) costs --previous $$previous --from $(FIRST_SEED) --seeds $(or $(WORKLOADS),40) $(ONLY)

chaos: release ## 50 kills, 10 stalls and 10 blackouts under load
	$(E2E) chaos

bad-days: release ## count what clients notice on etcd and on our server when disks, CPUs and links are slow or fail (needs root, strace and iproute2)
	e2e/tools/build.sh $(TOOLS) etcd users
	$(E2E) bad-days

clients: release ## run unmodified client libraries on etcd, on release/previous and on the build (needs root; LIBRARIES= selects, MEMORY=256 limits members, in MiB)
	e2e/tools/packages.sh /usr/share/doc/python3-venv:python3-venv npm:npm javac:default-jdk-headless mvn:maven
	e2e/tools/build.sh $(TOOLS) etcd go-client python-clients node-client java-client
	previous=$$(e2e/tools/previous-release.sh $(TOOLS)) && \
	  $(E2E) clients --etcd --previous $$previous/bin/quorate-server $(if $(MEMORY),--memory-limit $(MEMORY)) $(LIBRARIES)

ageing: release tools ## compare the size of aged databases with etcd's (WORKLOADS=30; SEED= selects the first)
	$(E2E) ageing --workloads $(or $(WORKLOADS),30) $(if $(SEED),--seed $(SEED))

bench: ## benchmark etcd and our server in turn, fully optimised
	e2e/tools/build.sh $(TOOLS) etcd benchmark kube newest
	cargo build --profile dist -p quorate -p quorate-server -p e2e --bins
	QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) QUORATE_KUBE_BIN_DIR=$(abspath $(TOOLS)/bin) target/dist/e2e bench

bench-volumes: ## etcd and our server on models of cloud volumes, then 30 minutes on the smallest one (needs root and xfsprogs)
	e2e/tools/build.sh $(TOOLS) etcd volume
	cargo build --profile dist -p quorate-server -p e2e --bins
	QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) target/dist/e2e bench --only volumes --rounds 1
	QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) target/dist/e2e bench --only endurance

bench-size: ## large databases, etcd and our server in turn: watchers and defragmentation with 2 GiB, then 1 GB and 10 GB of pods (needs 30 GB of disk)
	e2e/tools/build.sh $(TOOLS) etcd
	cargo build --profile dist -p quorate-server -p e2e --bins
	QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) target/dist/e2e bench-size
	QUORATE_ETCD_BIN_DIR=$(abspath $(TOOLS)/bin) target/dist/e2e bench-pods

large: release ## back up, repair, defragment and restore a large database (GIB=8 MEMBERS=3; needs disk for MEMBERS + 2 of them)
	$(E2E) large --gib $(or $(GIB),8) --members $(or $(MEMBERS),3)

conformance: release tools ## run etcd's own tests against our server, with its etcdctl and with ours (REFERENCE=all: against etcd too)
	e2e/tools/build.sh $(TOOLS) suite previous
	$(E2E) conformance --package common --ctl upstream $(if $(REFERENCE),--reference $(REFERENCE))
	$(E2E) conformance --package common --ctl ours
	$(E2E) conformance --package e2e --ctl upstream $(if $(REFERENCE),--reference $(REFERENCE))
	$(E2E) conformance --package e2e --ctl ours

kubernetes-tests: release ## run Kubernetes' storage tests and three groups of its conformance tests on our server (needs root; PARTS= and FOCUS= select)
	e2e/tools/packages.sh
	e2e/tools/build.sh $(TOOLS) kubernetes-tests
	e2e/kube/kubernetes-tests.sh $(PROGRAMS)/quorate-server $(TOOLS) $(PARTS)

# Its own target directory keeps the failpoints out of every other build.
robustness: release ## run etcd's robustness suite on our server with failpoints, alone and mixed with etcd (RUNS=60, ONLY= selects scenarios)
	e2e/tools/build.sh $(TOOLS) etcd suite robustness
	cargo build --profile mixed -p quorate-server --features failpoints --target-dir target/failpoints
	$(E2E) --server target/failpoints/mixed/quorate-server robustness --runs $(or $(RUNS),60) $(if $(ONLY),--only $(ONLY))
