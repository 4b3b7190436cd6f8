"""Every request type must be forwardable: its fields are the arguments of the RPC method that it names."""

import inspect
from typing import Any

import pytest
from covey.components.registry import messages
from covey.components.registry.service import RegistryService

KINDS = (messages.RegistryRequest, messages.StoreQuery, messages.LeaseQuery, messages.Write)
REQUEST_TYPES = [
    value
    for value in vars(messages).values()
    if isinstance(value, type) and issubclass(value, messages.RegistryRequest) and value not in KINDS
]


@pytest.mark.parametrize("request_type", REQUEST_TYPES)
def test_the_fields_of_a_request_are_arguments_of_its_rpc_method(request_type: Any) -> None:
    parameters = inspect.signature(getattr(RegistryService, request_type.method)).parameters
    assert set(request_type.__struct_fields__) - {"id"} <= set(parameters)
