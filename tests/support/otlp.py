"""Decodes the spans that an HTTP receiver has got as an OpenTelemetry collector."""

from collections.abc import Iterator
from typing import NamedTuple

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from .http_receiver import Receiver


class ExportedSpan(NamedTuple):
    service: str
    kind: str
    name: str
    trace_id: bytes
    id: bytes
    parent_id: bytes
    host: str

    def __str__(self) -> str:
        return f"{self.service} {self.kind} {self.name}"


def read_spans(collector: Receiver) -> Iterator[ExportedSpan]:
    for request in collector.requests:
        assert request.path == "/v1/traces"
        for group in ExportTraceServiceRequest.FromString(request.body).resource_spans:
            resource = {each.key: each.value.string_value for each in group.resource.attributes}
            service = resource["service.name"]
            host = resource.get("host.name", "")
            for span in (span for scope in group.scope_spans for span in scope.spans):
                kind = span.SpanKind.Name(span.kind).removeprefix("SPAN_KIND_")
                yield ExportedSpan(service, kind, span.name, span.trace_id, span.span_id, span.parent_span_id, host)
