.PHONY: setup demo docs release test test-next-python test-latest test-oldest test-stalled test-slow test-more test-network test-engines test-gpu bench-gpu fuzz chaos pool-chaos lock-chaos everything acceptance lint bench soak clean
PYTHON ?= python$(shell cat .python-version)
BIN = .venv/bin

packages = $$($(1)/bin/python -c "import sysconfig; print(sysconfig.get_path('purelib'))")
# lets an environment import chaos, benchmarks and tests from any folder
checkout = echo "$(CURDIR)" > $(call packages,$(1))/plesio-checkout.pth

# tests start thousands of processes; where PYTHONDONTWRITEBYTECODE is set, each of them would compile plesio again
setup: .venv/ready
	@$(BIN)/python -m compileall -q src chaos

.venv/ready: pyproject.toml constraints.txt .python-version
	$(PYTHON) -m venv --clear .venv
	$(BIN)/pip install -q -c constraints.txt setuptools
	$(BIN)/pip install -q -c constraints.txt --no-build-isolation -e ".[dev]"
	$(call checkout,.venv)
	touch .venv/ready

# Ray, TRL and an S3 server are large, and limit other packages' versions; this environment adds them to those of .venv
.venv-engines/ready: .venv/ready constraints-engines.txt
	$(PYTHON) -m venv --clear --without-pip .venv-engines
	echo "$(call packages,.venv)" > $(call packages,.venv-engines)/shared-packages.pth
	.venv-engines/bin/python -m pip install -q -c constraints-engines.txt --no-build-isolation -e ".[dev-engines]"
	$(call checkout,.venv-engines)
	touch .venv-engines/ready

# about a minute: three learners, one of them slow, three processes killed
demo: setup
	$(BIN)/plesio demo

# the documentation site, in build/site; a warning, such as a broken link or anchor, is an error
docs: setup
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

# checks a release, builds it in build/dist, and tries it in an empty environment; uploads nothing
release: setup
	$(BIN)/python dev/release.py

lint: setup
	$(BIN)/ruff check src chaos tests examples benchmarks docs dev
	$(BIN)/mypy
	$(BIN)/lint-imports

# tests run side by side, so torch's idle threads must sleep; by default, they keep a core busy
test test-next-python test-latest test-oldest test-stalled test-slow test-more test-engines: export OMP_WAIT_POLICY = PASSIVE

test: lint
	$(BIN)/pytest -m "not slow and not gpu and not network and not engines" -n 4 --dist worksteal -rf --durations 12

# users have Python 3.15, but .venv has 3.14; see docs/decisions/0038-python-3-14.md
.venv-next/ready: pyproject.toml constraints.txt
	python3.15 -m venv --clear .venv-next
	.venv-next/bin/pip install -q --no-compile -c constraints.txt -e . pytest pytest-timeout pytest-xdist pydantic
	$(call checkout,.venv-next)
	touch .venv-next/ready

test-next-python: .venv-next/ready
	env -u PYTHONDONTWRITEBYTECODE .venv-next/bin/pytest -n 2 -rf tests/unit/tools/test_new_syntax.py tests/unit/pool/test_exceptions.py \
	  "tests/integration/test_docs.py::test_a_reader_can_follow_the_page[README.md]"

# with the newest releases of everything, as users without constraints.txt have them
test-latest:
	$(PYTHON) -m venv --clear .venv-latest
	.venv-latest/bin/pip install -q -e ".[dev]"
	$(call checkout,.venv-latest)
	.venv-latest/bin/pytest -m "not slow and not gpu and not network and not engines and not pinned" -n 4 --dist worksteal -rf

# with the oldest minor releases that pyproject.toml allows
test-oldest:
	$(PYTHON) -m venv --clear .venv-oldest
	grep -oE '"[a-z][][a-z0-9.-]*>=[0-9.]+' pyproject.toml | sed -E 's/"|\[.*\]//g; s/>=(.*)/==\1.*/' > .venv-oldest/oldest.txt
	.venv-oldest/bin/pip install -q -c .venv-oldest/oldest.txt -e ".[dev]"
	$(call checkout,.venv-oldest)
	.venv-oldest/bin/pytest -m "not (slow or gpu or network or engines or pinned or newer)" -n 4 --dist worksteal -rfE

# the tests with real processes, which are suspended for a moment again and again; a test that relies on the usual order of
# events fails
STALLED ?= tests/integration
test-stalled: setup
	PYTHONPATH=$(CURDIR)/tests/stalls $(BIN)/pytest -m "not slow and not gpu and not network and not engines" -n 4 --dist worksteal -rf --timeout 600 $(STALLED)

test-slow: setup
	$(BIN)/pytest -m "slow and not acceptance and not engines" --timeout 900 -n 4 --dist worksteal -rf --durations 12

# the tests that CI has no time for; see tests/tiers.toml
test-more: setup
	$(BIN)/pytest -m acceptance --timeout 900 -n 3 --dist worksteal -rf --durations 12

# on a machine with a CUDA device; GPU_PYTHON: a Python whose torch supports it, with pytest, pytest-timeout, hypothesis and transformers
GPU_PYTHON ?= python3
test-gpu:
	PYTHONPATH=src:. $(GPU_PYTHON) -m pytest -m gpu $$(grep -rl --include='*.py' mark.gpu tests)
	PYTHONPATH=src:. $(GPU_PYTHON) -m pytest tests/unit/codecs/test_gpu_kernels.py

bench-gpu:
	PYTHONPATH=src:. $(GPU_PYTHON) benchmarks/bench_codecs.py --device cuda

# real faults on real processes; `make ... SEEDS=2` runs fewer; see `python -m chaos --help`
CHAOS = $(BIN)/python -m chaos
RESULTS = benchmarks/results

# twenty minutes: 20 seeded schedules of faults under a training run, with all strategies
chaos: setup
	$(CHAOS) runs --seeds $(or $(SEEDS),20) --fresh --out $(RESULTS)/chaos.json

# an hour: 50 seeded schedules of faults under tasks, and 50 under messages
pool-chaos: setup
	$(CHAOS) tasks --seeds $(or $(SEEDS),50) --fresh --out $(RESULTS)/pool_chaos.json
	$(CHAOS) messages --seeds $(or $(SEEDS),50) --fresh --out $(RESULTS)/pool_chaos.json

# eight minutes: 10 seeded schedules of faults under locks, counters, events and barriers
lock-chaos: setup
	$(CHAOS) locks --seeds $(or $(SEEDS),10) --fresh --out $(RESULTS)/locks_chaos.json

# forty minutes: 20 seeded schedules of kills under a run, a map, two queues, a lock and urgent tasks in one pool
everything: setup
	$(CHAOS) all --seeds $(or $(SEEDS),20) --fresh --out $(RESULTS)/everything.json

# a million new inputs for the code that reads the network, and a million for the code that decodes packets
fuzz: setup
	$(CHAOS) wire --seeds $(or $(SEEDS),10) --first $$(date +%s)
	$(CHAOS) packets --seeds $(or $(SEEDS),10) --first $$(date +%s)

# five hours: all scripts of known projects, further cases of slow tests, the wheel in an empty environment, a million simulated faults, 20 seeds of every fault scenario, and ten of both fuzzers; started again, it goes
# on after the last finished seed or script; `rm -r build/acceptance` starts over
acceptance: setup
	@failed=; $(BIN)/python benchmarks/bench_scripts.py --missing --out build/acceptance/scripts.json || failed=" scripts"; \
	$(BIN)/pytest -m acceptance --timeout 900 --stepwise || failed="$$failed tests"; \
	$(BIN)/python dev/release.py --draft || failed="$$failed wheel"; \
	$(BIN)/plesio simulate --hunt --faults $(or $(FAULTS),1e6) || failed="$$failed hunt"; \
	for scenario in runs tasks messages locks pool-failover run-failover all followers groups wire packets; do \
	  case $$scenario in wire|packets) seeds=10;; *) seeds=20;; esac; \
	  $(CHAOS) $$scenario --seeds $(or $(SEEDS),$$seeds) --out build/acceptance/$$scenario.json || failed="$$failed $$scenario"; \
	done; test -z "$$failed" || { echo "failed:$$failed; see build/acceptance"; exit 1; }

# machines made of network namespaces; two or three minutes; needs `ip` and `tc`
test-network: setup
	.ci/with-namespaces $(BIN)/pytest -m network -n 2 -p no:cacheprovider --timeout 600

# with real PostgreSQL, RabbitMQ, sshd, Ray, TRL and an S3 server; `.ci/run` shows which Debian packages it needs
test-engines: setup .venv-engines/ready
	.venv-engines/bin/python -m pytest -m engines -n 4 --dist worksteal --timeout 900 -rf --durations 12

# several hours; the last five need what test-network needs
METHODS = default,ddp:fp16,ddp:powersgd4-fp16,script:averaging30,script:diloco30,default@0,ddp@0,script:alone@0
POWERSGD = ddp:powersgd16-fp16@100,ddp:powersgd8-fp16@20,ddp:powersgd4-fp16@5
LINKS = $(BIN)/plesio bench training --mbps 100,20,5 --as-parameters 3300000 --strategies $(METHODS) --rounds 3
STRATEGIES = default,sync,stale,async,localsgd,diloco,streaming,eager,sparseloco,asyncdiloco,hierarchical,elastic
EVERY_STRATEGY = $(BIN)/plesio bench training --task images --mbps 100,20,5 --as-parameters 3300000 --limit-s 40 \
  --strategies $(STRATEGIES),ddp:fp16,ddp:powersgd4,script:averaging30,script:diloco30
bench: setup
	$(BIN)/pip install -q -c constraints.txt -e ".[bench]"
	$(BIN)/python benchmarks/bench_overhead.py
	$(BIN)/python benchmarks/bench_transport.py
	$(BIN)/python benchmarks/bench_depth.py
	$(BIN)/python benchmarks/bench_tasks.py
	$(BIN)/python benchmarks/bench_tasks.py --kill
	$(BIN)/python benchmarks/bench_tasks.py --work
	$(BIN)/python benchmarks/bench_large_values.py
	$(BIN)/python benchmarks/bench_stores.py
	$(BIN)/python benchmarks/bench_map.py --records 1000000
	$(BIN)/python benchmarks/bench_codecs.py
	$(BIN)/python benchmarks/bench_aggregate.py
	$(BIN)/python benchmarks/bench_codec_feedback.py
	$(BIN)/python benchmarks/bench_stability.py
	$(BIN)/python benchmarks/bench_adversarial.py
	rm -f $(RESULTS)/equal_tokens.json && $(BIN)/python benchmarks/bench_equal_tokens.py
	$(BIN)/python benchmarks/bench_unequal.py
	$(BIN)/python benchmarks/bench_unequal.py overlap
	$(BIN)/python benchmarks/bench_large_model.py
	$(BIN)/python benchmarks/bench_groups.py
	$(BIN)/python benchmarks/bench_churn.py
	$(BIN)/python benchmarks/bench_rl.py
	$(BIN)/python benchmarks/bench_follow.py
	$(BIN)/python benchmarks/bench_serving.py
	$(BIN)/python benchmarks/bench_live_page.py
	.ci/with-namespaces $(BIN)/python benchmarks/bench_tls.py
	$(LINKS) --out $(RESULTS)/links_text
	$(LINKS) --task images --out $(RESULTS)/links_images
	$(BIN)/plesio bench training --mbps 100,20,5 --as-parameters 3300000 --limit-s 70 --out $(RESULTS)/links_text_again \
	  --strategies default,script:averaging30,script:alone@0,default@0,ddp@0,$(POWERSGD)
	for ms in 0 100; do $(EVERY_STRATEGY) --round-trip-ms $$ms --out $(RESULTS)/strategies_$${ms}ms; done
	.ci/with-namespaces $(BIN)/python benchmarks/bench_slow_link.py
	.ci/with-namespaces $(BIN)/python benchmarks/bench_pipeline.py
	.ci/with-namespaces $(BIN)/python benchmarks/bench_planner.py
	.ci/with-namespaces $(BIN)/python benchmarks/bench_planner.py falling
	.ci/with-namespaces $(BIN)/python benchmarks/bench_planner.py queues
	$(BIN)/python benchmarks/bench_simulator.py

# 20 minutes: does anything grow with a run's length?
soak: setup
	$(BIN)/python benchmarks/bench_soak.py --minutes 20

clean:
	rm -rf .venv runs build
