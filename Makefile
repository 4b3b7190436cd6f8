# Every target works in a fresh clone: it creates .venv and installs what it needs.
# The system's Python is preferred: the Debian package runs on it, and it is a third faster than a build without
# optimisations, such as pyenv's. Set PYTHON for another interpreter.
PYTHON_CANDIDATES := /usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11 python3.15
IS_SUITABLE := -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null
PYTHON ?= $(shell for python in $(PYTHON_CANDIDATES); do $$python $(IS_SUITABLE) && echo $$python && exit; done; echo python3)
VENV := .venv
BIN := $(VENV)/bin
# Tests start hundreds of interpreters, which should share cached bytecode.
unexport PYTHONDONTWRITEBYTECODE
INSTALLED := $(VENV)/.installed
TEST_INSTALLED := $(VENV)/.test-installed
DEMO_INSTALLED := $(VENV)/.demo-installed
DOCS_TOOLS := $(VENV)/.docs-tools
SITE := $(VENV)/site
RELEASES := 52fbf17 6645589 60d644b 60786a9 27fcddd 407499e c20a2d8
MINIMUM := $(VENV)/minimum
NEWEST := $(VENV)/newest
ANSIBLE := $(VENV)/ansible
STRUCTURAL_TESTS := tests/test_meta.py tests/test_interfaces.py tests/test_capabilities.py tests/test_method_lists.py
# The fast suite has no Hypothesis tests, and that plugin would spend seconds preparing for the deselected ones.
FAST_SUITE := --suite=fast -p no:hypothesispytest

.PHONY: nodejs-packages release-check pythons-test newest-python-test scale-test network-test bench-test etcd-test help demo demo-failover demo-test test test-system extended-test test-quick explore explore-known upgrade-test minimum-test ansible-test template-test ha-test actor-test queue-test year-test deb deb-test nginx-test monitoring-test check docs reference screenshots sim sim-long sim-locks sim-declared sim-replication sim-liveness sim-hours soak chaos moves failovers crash-points fuzz clean

SEEDS ?= 200
FIRST ?= 0
HOURS ?= 20
WORKERS ?= auto
ROUNDS ?= 100
SEED ?= 0
DURATION ?= 60
TARGETS ?= $(sort $(basename $(notdir $(wildcard tests/fuzz/targets/*.py))))
DAYS ?= 365
REVISION ?= 1
PYTHONS ?= 3.11 3.12 3.13 3.14
PARTS ?= extended-test demo-test minimum-test etcd-test queue-test fuzz upgrade-test deb-test ha-test pythons-test scale-test network-test year-test explore

help:
	@echo "To try and build covey:"
	@echo "  demo                show nodes from a file, a controller and the tap on this host"
	@echo "  demo-failover       show a failover and rollouts on this host"
	@echo "  deb                 build a Debian package in dist/ (REVISION=; needs dpkg-dev)"
	@echo "  clean               remove $(VENV) and all build output"
	@echo
	@echo "While you edit:"
	@echo "  test-quick          run the unit tests, except slow ones (under a minute)"
	@echo "  reference           renew the references of commands and file formats in docs/"
	@echo "  screenshots         renew the console's picture in the manual (needs Chromium)"
	@echo
	@echo "Before each commit (.ci/run runs these):"
	@echo "  check               run the linter, the type checker and the layering rules, and collect the long tests"
	@echo "  docs                build the manual in $(SITE)/html; warnings are errors"
	@echo "  newest-python-test  run the tests of plugins and handlers on Python $(lastword $(PYTHONS))"
	@echo "  test                run the quick tests of every package, and a few on real clusters"
	@echo "  nodejs-packages     install the npm packages with which test-system runs examples/nodejs (needs npm)"
	@echo "  test-system         run CI's other tests: real daemons, the manual, the web console, network namespaces, long scenarios and random inputs"
	@echo
	@echo "After changing a protocol:"
	@echo "  sim                 simulate random registry faults, one minute per seed (SEEDS=, FIRST=)"
	@echo "  sim-long            the same without pytest; lists every failure, writes totals to $(VENV)/storms.txt"
	@echo "  sim-locks           simulate lock contenders under faults and clock drift, 1,000 seeds (ten minutes)"
	@echo "  sim-declared        simulate rollouts on modelled hosts, about 40 episodes a second on each core (EPISODES= of each of four kinds)"
	@echo "  sim-replication     simulate faults of a replicated service, about five seeds a second (SEEDS=, FIRST=, OPTIONS=--journal)"
	@echo "  sim-liveness        simulate membership faults on 10 to 10,000 nodes (minutes)"
	@echo "  sim-hours           simulate membership faults on ten nodes, about two minutes per hour (HOURS=, FIRST=)"
	@echo
	@echo "After changing the feature that they test:"
	@echo "  explore             check the invariants under random commands, edits, clients and faults (SEED=, DURATION= in seconds; ten minutes)"
	@echo "  explore-known       replay the faults that were found; those not yet fixed are strict expected failures (minutes)"
	@echo "  ha-test             put PostgreSQL on three hosts with systemd through seeded faults and admins' mistakes (root; ROUNDS=, SEED=, SERIES=, FAULTS=, CASES=, WORKERS=; hours)"
	@echo "  failovers           put a floating address through 100 kills, partitions and moves (root; half an hour)"
	@echo "  actor-test          put the actor of a shared PostgreSQL through seeded faults and upgrades (ROUNDS=, SEED=, FAULTS=; 25 minutes)"
	@echo "  nginx-test          keep an nginx site on Debian containers, and roll out bad ones under load (part of deb-test; minutes)"
	@echo "  template-test       render templates with ansible-core and with covey, and compare the bytes (minutes)"
	@echo "  ansible-test        run the example playbook against four hosts in namespaces (needs root; minutes)"
	@echo "  monitoring-test     check that faults reach a receiver through Prometheus and the webhook (root; 15 minutes)"
	@echo "  chaos               inject faults into real registry servers and check linearizability (five minutes)"
	@echo "  moves               move a node between clusters 200 times, with load and random kills (ten minutes)"
	@echo "  crash-points        kill a daemon at each step of define, join, move, undefine, modify and reload (minutes)"
	@echo "  soak                send ten million messages through one broker; check for leaks and losses (minutes)"
	@echo "  bench-test          run each benchmark briefly, and check its counts (minutes)"
	@echo
	@echo "Before a release:"
	@echo "  release-check       run this group and short forms of ha-test and explore, on the last commit (root, an idle host; PARTS=; hours, resumes)"
	@echo "  extended-test       run the system tests that are too expensive for CI (root, CI's Debian packages; OPTIONS=; minutes)"
	@echo "  demo-test           run both demos, also interrupted; check their output and that nothing is left (minutes)"
	@echo "  pythons-test        run demo, test and the slow tests in a fresh clone, as an ordinary user, on Python $(PYTHONS) (PYTHONS=; resumes)"
	@echo "  upgrade-test        upgrade clusters under load from the releases $(RELEASES), and run their manuals (needs the git history; WORKERS=)"
	@echo "  network-test        flood a cluster that has a server behind a slow line (root; DURATION=, CASES=, WORKERS=, RELEASE=; 45 minutes)"
	@echo "  deb-test            install, upgrade and remove the package on three Debian containers (root, debootstrap, systemd-container; minutes)"
	@echo "  etcd-test           run the engine-independent cluster tests on three etcd members (needs etcd)"
	@echo "  queue-test          put jobs and durable events through seeded faults on both engines, and check a backlog of 100,000 (SEED=; needs etcd; minutes)"
	@echo "  year-test           put three nodes through a year of new names, and check that nothing keeps growing (DAYS=; an idle host; up to an hour)"
	@echo "  scale-test          start labs of 64 and 128 nodes, overload one, and kill 16 nodes of each (an idle host with 8 GB; minutes)"
	@echo "  minimum-test        run part of the tests with the oldest allowed version of each dependency (WORKERS=; minutes)"
	@echo "  fuzz                fuzz the parsers with atheris, one minute per target (DURATION= in seconds, TARGETS=)"

# Most installed modules are never imported, so pip compiles none. Unlike the option, the variable also reaches the build tools.
PIP_INSTALL := PIP_COMPILE=0 $(BIN)/pip install --quiet --disable-pip-version-check

# An environment keeps a suitable interpreter. With an unsuitable one it is cleared, because `venv` would mix the two.
# pip spends most of its time on the index's lists of files, which recent versions read almost three times as fast.
# The upper bound avoids versions that print the build's notices despite --quiet. If the upgrade fails, the old pip is used.
define create_environment
	@test "$$(uname -s)" = Linux || { echo "covey runs only on Linux: use a Linux virtual machine or container." >&2; exit 1; }
	@if test -x $(BIN)/pip && $(BIN)/python $(IS_SUITABLE); then exit; fi; \
	if ! $(PYTHON) $(IS_SUITABLE); then \
		echo "covey needs Python 3.11 or later with venv, which $(PYTHON) is not." >&2; \
		echo "Install one (RHEL 9: dnf install python3.12; Debian, Ubuntu: apt install python3-venv), or name it with PYTHON=." >&2; \
		exit 1; \
	fi; \
	$(PYTHON) -m venv $$(test -L $(BIN)/python && ! $(BIN)/python $(IS_SUITABLE) && echo --clear) $(VENV) || exit; \
	$(PIP_INSTALL) 'pip>=25.1,<26.2' 2>/dev/null || true
endef

# $(call install,REQUIREMENTS) installs them in $(VENV). pip uses one core, so another compiles covey meanwhile.
# Type checkers cannot follow this editable install, so plugin authors get the sources as a stub package (PEP 561).
define install
	@trap wait EXIT; \
	$(BIN)/python -m compileall -qq *.py $(dir $(wildcard */__init__.py)) tests/support & \
	$(PIP_INSTALL) $(1)
	@stubs="$$($(BIN)/python -I -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/covey-stubs" && mkdir -p "$$stubs" && \
		for part in $(dir $(wildcard */__init__.py)) errors.py testing.py; do ln -sf "$(CURDIR)/$${part%/}" "$$stubs"; done && \
		ln -sf "$(CURDIR)/__init__.py" "$$stubs/__init__.pyi"
endef

# $(call compile_tests,OPTIONS) imports the test files once, so that the parallel workers need not each compile them.
# No function matches the pattern, which saves collecting the tests. The workers report any errors.
define compile_tests
	@for part in tests/unit --ignore=tests/unit; do \
		$(BIN)/pytest --collect-only -o python_functions=none $(1) $$part >/dev/null 2>&1 & \
	done; wait
endef

# Each of these three installations includes the ones below it.
$(INSTALLED): pyproject.toml
	$(create_environment)
	@echo "Installing covey and its development tools in $(VENV); this takes about a minute."
	$(call install,--editable '.[dev]')
	@touch $@ $(TEST_INSTALLED) $(DEMO_INSTALLED)

$(TEST_INSTALLED): pyproject.toml
	$(create_environment)
	@echo "Installing covey and its test tools in $(VENV)."
	$(call install,--editable '.[test]')
	$(call compile_tests,$(FAST_SUITE))
	@touch $@ $(DEMO_INSTALLED)

# The demo builds a plugin with setuptools. The walkthroughs continue in this environment, and `covey plugin test` needs pytest.
$(DEMO_INSTALLED): pyproject.toml
	$(create_environment)
	@echo "Installing covey in $(VENV)."
	$(call install,--editable . pytest 'setuptools>=77.0.1')
	@touch $@

demo: $(DEMO_INSTALLED)
	@PATH="$(CURDIR)/$(BIN):$$PATH" exec bash examples/demo/tour.sh

demo-failover: $(DEMO_INSTALLED)
	@PATH="$(CURDIR)/$(BIN):$$PATH" exec bash examples/demo/failover.sh

demo-test: $(INSTALLED)
	$(BIN)/pytest -v --tb=short tests/cluster/test_demos.py

COMPILED := $(VENV)/.compiled

$(COMPILED): | $(INSTALLED)
	$(call compile_tests)
	@touch $@

# Work stealing keeps a module's tests together. Scheduling by group takes quadratic time in the number of tests.
# `make check` runs the structural tests.
test: $(TEST_INSTALLED)
	$(BIN)/pytest -n auto --dist=worksteal $(FAST_SUITE) $(STRUCTURAL_TESTS:%=--ignore=%)

# OPTIONS are passed to pytest.
test-system: $(INSTALLED) | $(COMPILED)
	$(BIN)/pytest -n auto --suite=system $(OPTIONS)

extended-test: $(INSTALLED) | $(COMPILED)
	$(BIN)/pytest -n auto --suite=extended $(OPTIONS)

# The tests of examples/nodejs are skipped without these. zeromq ships its binaries, so no script needs to run.
nodejs-packages: $(VENV)/nodejs/.installed

$(VENV)/nodejs/.installed: examples/nodejs/package.json | $(INSTALLED)
	install -D -m 644 $< $(@D)/package.json
	npm install --prefix $(@D) --no-package-lock --ignore-scripts --no-audit --no-fund
	@touch $@

bench-test: $(INSTALLED) | $(COMPILED)
	$(BIN)/pytest -n 2 tests/cluster/test_benchmarks.py

scale-test: $(INSTALLED) | $(COMPILED)
	$(BIN)/python bench/scale.py --nodes 64 --quiet 30 --overload 20
	$(BIN)/python bench/scale.py --nodes 128 --quiet 60

# Each worker runs a cluster of its own, which needs two cores. DURATION is the seconds of heavy traffic in each case.
# CASES selects cases as pytest's -k does, as in CASES="heavy and far-lossy". With RELEASE, the nodes run that commit.
network-test: $(INSTALLED) $(patsubst %,$(VENV)/release-%/.installed,27fcddd $(RELEASE)) | $(COMPILED)
	COVEY_NETWORK_SECONDS=$(if $(filter command line,$(origin DURATION)),$(DURATION)) COVEY_NETWORK_RELEASE=$(RELEASE) \
		$(BIN)/pytest -v --tb=short -n $(WORKERS:auto=1) $(sort $(wildcard tests/netns/test_slow_line_*.py)) -k "$(CASES)"

explore: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/python -m explore.run $(if $(filter command line,$(origin SEED)),--seed $(SEED)) $(if $(filter command line,$(origin DURATION)),--duration $(DURATION)) $(OPTIONS)

explore-known: $(INSTALLED)
	$(BIN)/pytest -n auto tests/explore/test_known_faults.py

# The report names any test that should be marked as slow.
test-quick: $(TEST_INSTALLED)
	$(BIN)/pytest -q -n auto --dist=worksteal $(FAST_SUITE) --durations=5 --durations-min=1 tests/unit

# For a release without one of the extras, pip only warns.
$(VENV)/release-%/.installed: | $(INSTALLED)
	$(PYTHON) -m venv $(@D)
	git archive --prefix=covey/ --output=$(@D)/covey.tar.gz $*
	$(@D)/bin/pip install --quiet --disable-pip-version-check '$(@D)/covey.tar.gz[etcd,postgresql]'
	@touch $@

upgrade-test: $(INSTALLED) $(RELEASES:%=$(VENV)/release-%/.installed)
	$(BIN)/pytest -v -n $(WORKERS:auto=2) --suite=long tests/upgrade

# textual needs a newer rich than covey does, so the `top` extra is installed and tested last.
# Two etcd tests use gRPC from two event loops, for which old grpcio logs a harmless error that fails a test.
minimum-test:
	$(PYTHON) -m venv --clear $(MINIMUM)
	$(PYTHON) tests/support/minimum_versions.py >$(MINIMUM)/required.txt
	$(PYTHON) tests/support/minimum_versions.py top etcd otel postgresql web dev >$(MINIMUM)/extras.txt
	$(MINIMUM)/bin/pip install --quiet --disable-pip-version-check -r $(MINIMUM)/required.txt -c $(MINIMUM)/extras.txt \
		pytest pytest-xdist anyio hypothesis jsonschema cryptography watchfiles redis
	$(MINIMUM)/bin/pip install --quiet --disable-pip-version-check --no-build-isolation -c $(MINIMUM)/required.txt \
		-c $(MINIMUM)/extras.txt --editable '.[etcd,metrics,otel,postgresql,web]'
	$(MINIMUM)/bin/pytest -q -n $(WORKERS) --ignore-glob='tests/unit/cli/test_cli_top*.py' \
		--ignore=tests/unit/controllers/test_kit_types.py \
		-k 'not a_changed_password_file and not a_rollback_of_an_etcd_with_passwords' \
		tests/unit/bus tests/unit/cli tests/unit/config tests/unit/controllers tests/unit/plugins \
		tests/integration/bus/test_bus_real.py tests/integration/bus/test_bus_security.py \
		tests/integration/components/registry/test_registry_etcd.py \
		tests/cluster/test_cluster_daemon.py tests/cluster/test_cluster_messaging.py tests/cluster/test_tracing.py
	$(MINIMUM)/bin/pip install --quiet --disable-pip-version-check -c $(MINIMUM)/extras.txt textual
	$(MINIMUM)/bin/pytest -q tests/unit/cli/test_cli_top*.py

# This tests the last commit. A file records each version that has passed with it, so a second run skips those.
pythons-test:
	@mkdir -p $(VENV)/passed
	@commit=$$(git rev-parse HEAD) && for version in $(PYTHONS); do \
		record=$(VENV)/passed/$$commit-$$version; \
		test -e $$record || tests/pythons/fresh_clone.sh $$version $$commit || exit; \
		touch $$record; \
		echo "Python $$version passed with $$commit"; \
	done

# The parts run one after another, since several need an idle host. A failure does not stop the later ones.
# As above, a file records each part that has passed with the commit. So a part must run whole: it gets none of the
# variables that would narrow it, and it needs root, without which many tests are skipped.
NARROWING := MAKEFLAGS CASES DAYS DURATION FAULTS OPTIONS PYTEST_ADDOPTS PYTHONS RELEASE SERIES TARGETS
release-check:
	@test "$$(id -u)" = 0 || { echo "release-check needs root." >&2; exit 1; }
	@test -z "$$(git status --porcelain)" || { echo "release-check tests a commit: commit your changes first." >&2; exit 1; }
	@mkdir -p $(VENV)/passed
	@commit=$$(git rev-parse HEAD) && failed= && for part in $(PARTS); do \
		case $$part in \
			ha-test) options="ROUNDS=5 CASES=adoption SERIES=all WORKERS=2";; \
			explore) options="DURATION=1800";; \
			*) options=;; \
		esac; \
		record=$(VENV)/passed/$$commit-$$part; \
		if test -e $$record || env $(NARROWING:%=--unset=%) make $$part $$options; then \
			touch $$record; \
			echo "$$part passed with $$commit"; \
		else \
			failed="$$failed $$part"; \
		fi; \
	done; \
	test -z "$$failed" || { echo "failed:$$failed; a second run repeats only these" >&2; exit 1; }

$(NEWEST)/.installed: pyproject.toml | $(INSTALLED)
	python=$$(tests/pythons/provide.sh $(lastword $(PYTHONS)) "$(abspath $(NEWEST))-python") && \
		"$$python" -m venv --clear $(NEWEST)
	PIP_COMPILE=0 $(NEWEST)/bin/pip install --quiet --disable-pip-version-check --editable . \
		$$($(BIN)/pip freeze --exclude-editable | grep -E '^(pytest|pytest.xdist|anyio|hypothesis|jsonschema)==')
	@touch $@

# These tests cover the code that inspects or drives an author's functions, or depends on the interpreter's limits.
newest-python-test: $(NEWEST)/.installed
	$(NEWEST)/bin/pytest -q $(FAST_SUITE) tests/unit/plugins tests/integration/bus/test_bus_streams.py \
		$(patsubst %,tests/unit/bus/test_bus_%.py,annotations codec interface nesting pending_calls request_dispatch) \
		$(patsubst %,tests/unit/controllers/test_controllers_%.py,binding options rpc)

$(ANSIBLE)/.installed: | $(INSTALLED)
	$(PYTHON) -m venv $(ANSIBLE)
	$(ANSIBLE)/bin/pip install --quiet --disable-pip-version-check 'ansible-core>=2.19,<2.20'
	@touch $@

ansible-test: $(INSTALLED) $(ANSIBLE)/.installed
	ANSIBLE_PLAYBOOK="$(abspath $(ANSIBLE))/bin/ansible-playbook" $(BIN)/pytest -qs tests/netns/test_ansible_playbook.py

template-test: $(INSTALLED) $(ANSIBLE)/.installed
	ANSIBLE_PLAYBOOK="$(abspath $(ANSIBLE))/bin/ansible-playbook" $(BIN)/pytest -q tests/cluster/test_templates_beside_ansible.py

deb: $(INSTALLED)
	$(BIN)/python examples/debian/build.py dist --revision $(REVISION)

deb-test: nginx-test
	COVEY_DEB_REVISION=$(REVISION) $(BIN)/pytest -vx --tb=short tests/netns/test_debian_package.py

# The output has the commands' reports, and for how long requests failed.
nginx-test: deb
	COVEY_DEB_REVISION=$(REVISION) $(BIN)/pytest -vxs --tb=short \
		tests/netns/test_readme_example.py tests/netns/test_nginx_example.py tests/netns/test_nginx_rollouts.py tests/netns/test_nginx_turns.py \
		tests/netns/test_nginx_labels.py

# mypy needs the checkout in a folder named after the package.
check: $(INSTALLED)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	@mkdir -p $(VENV)/src && ln -sfn "$(CURDIR)" $(VENV)/src/covey
	cd $(VENV)/src && MYPYPATH=. ../bin/mypy --strict --explicit-package-bases --exclude '/(tests|examples|bench|docs|build|\.venv)/' covey
	cd $(VENV)/src && MYPYPATH=.:$(CURDIR)/examples/webapp ../bin/mypy --strict --follow-imports=silent \
		--cache-dir=.mypy_cache/webapp -m web -m shop -m warehouse -m orders
	cd $(VENV)/src && MYPYPATH=.:$(CURDIR)/tests/support/wsgi_shop ../bin/mypy --strict --disallow-any-expr --follow-imports=silent \
		--cache-dir=.mypy_cache/wsgi_shop -m app -m worker -m shop
	$(BIN)/pytest -q $(STRUCTURAL_TESTS)
	$(BIN)/pytest -qq --collect-only --suite=long

# Installed separately, so that `make test` does not wait for Sphinx.
$(DOCS_TOOLS): pyproject.toml | $(INSTALLED)
	$(call install,--editable '.[docs]')
	@touch $@

# Always a full build: Sphinx does not repeat warnings for unchanged pages.
docs: $(DOCS_TOOLS)
	@rm -rf $(SITE)
	$(BIN)/python docs/site/pages.py $(SITE)/pages
	$(BIN)/sphinx-build -q -W --keep-going -n -c docs/site -d $(SITE)/state $(SITE)/pages $(SITE)/html
	@echo "the site is in $(SITE)/html"

reference: $(INSTALLED)
	$(BIN)/python docs/site/user_reference.py

screenshots: $(INSTALLED)
	$(BIN)/python docs/site/screenshots.py

sim: $(INSTALLED)
	rm -rf $(VENV)/storms
	COVEY_SIM_SEEDS=$(SEEDS) COVEY_SIM_FIRST=$(FIRST) COVEY_SIM_REPORT="$(CURDIR)/$(VENV)/storms" $(BIN)/pytest -q -n auto tests/sim/test_registry_storm.py
	PYTHONPATH=tests $(BIN)/python -m support.registry.storm --merge $(VENV)/storms

sim-long: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/python -m support.registry.storm $(FIRST) $$(($(FIRST) + $(SEEDS))) $(VENV)/storms.txt

sim-locks: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/python -m support.registry.lock_storm $(FIRST) $$(($(FIRST) + 1000))

sim-declared: $(INSTALLED)
	COVEY_EPISODES=$(or $(EPISODES),10000) $(BIN)/pytest -n auto tests/sim/test_sim_declared.py tests/sim/test_sim_removals.py

sim-replication: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/python -m support.failover.replication_storm $(FIRST) $$(($(FIRST) + $(SEEDS))) $(OPTIONS)

sim-liveness: $(INSTALLED)
	COVEY_SIM_LONG=1 $(BIN)/pytest -q -n auto tests/sim/test_liveness_faults.py tests/sim/test_liveness_storm.py
	for n in 10 100 1000 10000; do PYTHONPATH=tests $(BIN)/python -m support.liveness.scale $$n || exit 1; done

sim-hours: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/python -m support.liveness.storm $(FIRST) $$(($(FIRST) + $(HOURS))) 10

soak: $(INSTALLED)
	$(BIN)/python bench/checks/soak.py

ETCD_TESTS := apply declared define enrolment failover groups health locks move rollouts

chaos: $(INSTALLED)
	$(BIN)/python bench/checks/registry_chaos.py --engine $(or $(ENGINE),embedded)

# The cluster tests that do not depend on the engine, on three etcd members.
etcd-test: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/pytest -n 2 -p support.registry.on_etcd \
		-k 'not a_copied_state_directory and not a_server_that_hears_no_member' \
		$(wildcard $(ETCD_TESTS:%=tests/cluster/test_cluster_%.py))

moves: $(INSTALLED)
	$(BIN)/python bench/dcm.py --isolation process --chaos 200

failovers: $(INSTALLED)
	COVEY_FAILOVER_ROUNDS=100 $(BIN)/pytest -q -s tests/netns/test_netns_failover.py

# Each worker runs a cluster of its own, which needs a core. Without a selection, all rounds and all cases run.
# SERIES and FAULTS select rounds by name, as in SERIES="replicated witness replicated+fence" FAULTS=lose_power, or SERIES=all.
# CASES selects cases as pytest's -k does, as in CASES="adoption or rewound", or CASES=all.
HA_ROUNDS = $(if $(or $(SERIES),$(FAULTS),$(if $(CASES),,all)),tests/ha/test_fault_rounds.py)
HA_CASES = $(if $(or $(CASES),$(if $(SERIES)$(FAULTS),,all)),$(wildcard tests/ha/*_cases.py))
ha-test: $(INSTALLED) | $(COMPILED)
	COVEY_HA_ROUNDS=$(ROUNDS) COVEY_HA_SEED=$(SEED) COVEY_HA_LOGS="$(CURDIR)/$(VENV)/ha-logs" \
		COVEY_HA_SERIES="$(filter-out all,$(SERIES))" COVEY_HA_FAULTS="$(FAULTS)" \
		$(BIN)/pytest -v --tb=short -n $(WORKERS) $(HA_ROUNDS) $(HA_CASES) \
		$(if $(filter-out all,$(CASES)),-k "fault_rounds or ($(CASES))")

# FAULTS selects rounds by name, as in FAULTS="partition kill_daemon".
actor-test: $(INSTALLED) | $(COMPILED)
	COVEY_ACTOR_ROUNDS=$(ROUNDS) COVEY_ACTOR_SEED=$(SEED) COVEY_ACTOR_FAULTS="$(FAULTS)" \
		COVEY_HA_LOGS="$(CURDIR)/$(VENV)/actor-logs" $(BIN)/pytest -v --tb=short tests/cluster/test_actor_faults.py

queue-test: $(INSTALLED) | $(COMPILED)
	COVEY_QUEUE_SEED=$(SEED) $(BIN)/pytest -v --tb=short -n 2 tests/cluster/test_queue_faults.py
	$(BIN)/python bench/checks/queue_backlog.py

year-test: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/python -u -m year.run --days $(DAYS) --output $(VENV)/year

monitoring-test: $(INSTALLED) | $(COMPILED)
	$(BIN)/pytest -v --tb=short tests/cluster/test_monitoring_faults.py

crash-points: $(INSTALLED)
	$(BIN)/python bench/checks/dcm_crashes.py

$(VENV)/.atheris: | $(INSTALLED)
	$(BIN)/pip install --quiet --disable-pip-version-check 'atheris>=3,<4'
	@touch $@

fuzz: $(INSTALLED) $(VENV)/.atheris
	@failed=; for target in $(TARGETS); do \
		echo "fuzzing $$target for $(DURATION) s"; \
		PYTHONPATH=tests $(BIN)/python -m fuzz.run $$target $(DURATION) $(VENV)/fuzz || failed="$$failed $$target"; \
	done; \
	test -z "$$failed" || { echo "failed:$$failed; the inputs are in $(VENV)/fuzz"; exit 1; }

clean:
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
