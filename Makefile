# Every target works in a fresh clone: it creates .venv and installs what it needs.
# Set PYTHON for another interpreter. Its real path is used, because other users may be unable to follow a link to it.
PYTHON_CANDIDATES := python$(shell cat .python-version) python3
IS_SUITABLE := -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
PRINT_REAL_PATH := -c 'import os, sys; print(os.path.realpath(sys.executable))'
PYTHON ?= $(shell for python in $(PYTHON_CANDIDATES); do $$python $(IS_SUITABLE) && $$python $(PRINT_REAL_PATH) && exit; done; echo python3)
VENV := .venv
BIN := $(VENV)/bin
# Tests start hundreds of interpreters, which should share cached bytecode.
unexport PYTHONDONTWRITEBYTECODE
INSTALLED := $(VENV)/.installed
TEST_INSTALLED := $(VENV)/.test-installed
DEMO_INSTALLED := $(VENV)/.demo-installed
DOCS_TOOLS := $(VENV)/.docs-tools
SITE := $(VENV)/site
RELEASES := 52fbf17 6645589 60d644b 60786a9 27fcddd 407499e c20a2d8 c72329d bf9d47b 4ec2c47
NEWEST := $(VENV)/newest
ANSIBLE := $(VENV)/ansible
STRUCTURAL_TESTS := tests/test_meta.py tests/test_interfaces.py tests/test_capabilities.py tests/test_method_lists.py tests/test_messages.py \
	tests/test_deletion_paths.py
# The fast suite has no Hypothesis tests, and that plugin would spend seconds preparing for the deselected ones.
FAST_SUITE := --suite=fast -p no:hypothesispytest

.PHONY: help demo demo-failover deb clean check docs reference screenshots newest-python-test nodejs-packages
.PHONY: test test-system explore sim long-test fuzz release-check

REVISION ?= 1
PYTHONS ?= 3.14 3.15
TARGETS ?= $(sort $(basename $(notdir $(wildcard tests/fuzz/targets/*.py))))
PARTS ?= extended demo minimum etcd queue libraries celery celery-parity fuzz upgrade deb packages ha pythons scale network year explore

help:
	@echo "To try and build covey:"
	@echo "  demo                show nodes from a file, a controller and the tap on this host"
	@echo "  demo-failover       show a failover and rollouts on this host"
	@echo "  deb                 build a Debian package in dist/ (REVISION=; needs dpkg-dev)"
	@echo "  clean               remove $(VENV) and all build output"
	@echo
	@echo "While you edit:"
	@echo "  reference           renew the references of commands and file formats in docs/"
	@echo "  screenshots         renew the console's picture in the manual (needs Chromium)"
	@echo
	@echo "Before each commit (.ci/run runs these):"
	@echo "  check               run the linter, the type checker and the layering rules, and collect the long tests"
	@echo "  docs                build the manual in $(SITE)/html; warnings are errors"
	@echo "  newest-python-test  run the tests of plugins and handlers on Python $(lastword $(PYTHONS))"
	@echo "  test                run the quick tests of every package, and a few on real clusters"
	@echo "  nodejs-packages     install the npm packages with which test-system runs examples/nodejs (needs npm)"
	@echo "  test-system         run CI's other tests: real daemons, the manual, the web console, namespaces and simulations (OPTIONS=)"
	@echo
	@echo "After changing a protocol or a feature:"
	@echo "  explore             check the invariants under random commands, edits, clients and faults (SEED=, DURATION= in seconds; ten minutes)"
	@echo "  sim                 run a long simulation (MODEL=; without it, list the models)"
	@echo "  long-test           run a suite that is too long for CI (SUITE=; without it, list the suites)"
	@echo "  fuzz                fuzz the parsers with atheris, one minute per target (DURATION= in seconds, TARGETS=)"
	@echo
	@echo "Before a release:"
	@echo "  release-check       run most long suites, fuzz and explore on the last commit (root, an idle host; PARTS=; hours, resumes)"

# Most installed modules are never imported, so pip compiles none. Unlike the option, the variable also reaches the build tools.
PIP_INSTALL := PIP_COMPILE=0 $(BIN)/pip install --quiet --disable-pip-version-check

# An environment keeps a suitable interpreter. With an unsuitable one it is cleared, because `venv` would mix the two.
# pip spends most of its time on the index's lists of files, which recent versions read almost three times as fast.
# The upper bound avoids versions that print the build's notices despite --quiet. If the upgrade fails, the old pip is used.
define create_environment
	@test "$$(uname -s)" = Linux || { echo "covey runs only on Linux: use a Linux virtual machine or container." >&2; exit 1; }
	@if test -x $(BIN)/pip && $(BIN)/python $(IS_SUITABLE); then exit; fi; \
	if ! $(PYTHON) $(IS_SUITABLE); then \
		echo "covey needs Python 3.14 or later with venv, which $(PYTHON) is not." >&2; \
		echo "Install one, or name it with PYTHON=." >&2; \
		exit 1; \
	fi; \
	$(PYTHON) -m venv $$(test -L $(BIN)/python && ! $(BIN)/python $(IS_SUITABLE) && echo --clear) $(VENV) || exit; \
	$(PIP_INSTALL) 'pip>=26.1,<26.2' 2>/dev/null || true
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

# The tests of examples/nodejs are skipped without these. zeromq ships its binaries, so no script needs to run.
nodejs-packages: $(VENV)/nodejs/.installed

$(VENV)/nodejs/.installed: examples/nodejs/package.json | $(INSTALLED)
	install -D -m 644 $< $(@D)/package.json
	npm install --prefix $(@D) --no-package-lock --ignore-scripts --no-audit --no-fund
	@touch $@

explore: $(INSTALLED)
	PYTHONPATH=tests $(BIN)/python -m explore.run $(SEED:%=--seed %) $(DURATION:%=--duration %) $(OPTIONS)

sim: $(INSTALLED)
	@tests/long/simulations.sh

long-test: $(INSTALLED) | $(COMPILED)
	@PYTHON="$(PYTHON)" PYTHONS="$(PYTHONS)" RELEASES="$(RELEASES)" REVISION="$(REVISION)" tests/long/suites.sh

# For a release without one of the extras, pip only warns.
$(VENV)/release-%/.installed: | $(INSTALLED)
	$(PYTHON) -m venv $(@D)
	git archive --prefix=covey/ --output=$(@D)/covey.tar.gz $*
	$(@D)/bin/pip install --quiet --disable-pip-version-check '$(@D)/covey.tar.gz[etcd,postgresql]'
	@touch $@

# The parts run one after another, since several need an idle host. A failure does not stop the later ones.
# A file records each part that has passed with the commit. So a part must run whole: it gets none of the
# variables that would narrow it, and it needs root, without which many tests are skipped.
NARROWING := MAKEFLAGS CASES DAYS DURATION FAULTS OPTIONS PYTEST_ADDOPTS PYTHONS RELEASE SERIES TARGETS
release-check:
	@test "$$(id -u)" = 0 || { echo "release-check needs root." >&2; exit 1; }
	@test -z "$$(git status --porcelain)" || { echo "release-check tests a commit: commit your changes first." >&2; exit 1; }
	@mkdir -p $(VENV)/passed
	@commit=$$(git rev-parse HEAD) && failed= && for part in $(PARTS); do \
		case $$part in \
			explore) arguments="explore DURATION=1800";; \
			fuzz) arguments=fuzz;; \
			ha) arguments="long-test SUITE=ha ROUNDS=5 CASES=adoption SERIES=all WORKERS=2";; \
			*) arguments="long-test SUITE=$$part";; \
		esac; \
		record=$(VENV)/passed/$$commit-$$part; \
		if test -e $$record || env $(NARROWING:%=--unset=%) make $$arguments; then \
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

deb: $(INSTALLED)
	$(BIN)/python examples/debian/build.py dist --revision $(REVISION)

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

$(VENV)/.atheris: | $(INSTALLED)
	$(BIN)/pip install --quiet --disable-pip-version-check 'atheris>=3,<4'
	@touch $@

fuzz: $(INSTALLED) $(VENV)/.atheris
	@failed=; for target in $(TARGETS); do \
		echo "fuzzing $$target"; \
		PYTHONPATH=tests $(BIN)/python -m fuzz.run $$target $(or $(DURATION),60) $(VENV)/fuzz || failed="$$failed $$target"; \
	done; \
	test -z "$$failed" || { echo "failed:$$failed; the inputs are in $(VENV)/fuzz"; exit 1; }

clean:
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
