"""A pytest plugin that puts every test cluster on three etcd members. `make long-test SUITE=etcd` uses it."""

import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from covey.testing import Cluster

from .etcd import running_etcd


@pytest.fixture(scope="session", autouse=True)
def _clusters_on_etcd() -> Iterator[None]:
    create = Cluster.__init__
    with running_etcd(3, ()) as etcd, pytest.MonkeyPatch.context() as patch:

        def create_on_etcd(cluster: Cluster, *arguments: Any, **options: Any) -> None:
            create(cluster, *arguments, **options)
            etcd.configure(cluster, f"/covey/{uuid.uuid4().hex}")  # The clusters of many tests have the same name.

        patch.setattr(Cluster, "__init__", create_on_etcd)
        yield
