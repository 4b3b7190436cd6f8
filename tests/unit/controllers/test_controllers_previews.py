"""A series of previews in one call of the executor."""

import threading
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from typing import Any

import pytest
from covey import Preview, Proposal, Resource
from covey.controllers.runtime.executor import Executor
from covey.controllers.runtime.previews import collect_previews
from covey.errors import Failed, PluginError, Retry
from covey.plugins.tracebacks import PluginRoot

SHORT_DEADLINE_SECONDS = 1.0
LONG_DEADLINE_SECONDS = 30.0
ERRORS = {"failed": Failed, "retry": Retry, "bug": KeyError}


@pytest.fixture
async def executor() -> AsyncIterator[Executor]:
    with closing(Executor("notes", PluginRoot("notes"))) as executor:
        yield executor


def notes(*names: str) -> list[Resource]:
    return [Resource("Note", {"Name": name}, name, {}, 0.0) for name in names]


def preview(resource: Resource, proposal: Proposal) -> Preview:
    if resource.id in ERRORS:
        raise ERRORS[resource.id](resource.id)
    return Preview(warnings=[resource.id])


async def async_preview(resource: Resource, proposal: Proposal) -> Preview:
    return preview(resource, proposal)


@pytest.mark.parametrize("method", [preview, async_preview])
async def test_a_deliberate_error_concerns_only_its_resource(executor: Executor, method: Callable[..., Any]) -> None:
    resources = notes("failed", "retry", "milk")
    outcomes = await collect_previews(executor, method, resources, Proposal(), deadline=LONG_DEADLINE_SECONDS)
    assert [type(outcome) for outcome in outcomes] == [Failed, Retry, Preview]


@pytest.mark.parametrize("method", [preview, async_preview])
async def test_a_bug_is_reported_with_the_name_of_the_method(executor: Executor, method: Callable[..., Any]) -> None:
    with pytest.raises(PluginError, match=method.__name__):
        await collect_previews(executor, method, notes("milk", "bug"), Proposal(), deadline=LONG_DEADLINE_SECONDS)


@pytest.mark.slow
async def test_a_timeout_keeps_the_earlier_previews_and_starts_no_more(executor: Executor) -> None:
    release = threading.Event()
    asked = []

    def hanging_preview(resource: Resource, proposal: Proposal) -> Preview:
        asked.append(resource.id)
        if resource.id == "hung":
            release.wait()
        return preview(resource, proposal)

    resources = notes("milk", "hung", "bread")
    outcomes = await collect_previews(executor, hanging_preview, resources, Proposal(), deadline=SHORT_DEADLINE_SECONDS)
    release.set()
    await executor.wait_for_abandoned_calls()
    assert outcomes == [Preview(warnings=["milk"])]
    assert asked == ["milk", "hung"]
