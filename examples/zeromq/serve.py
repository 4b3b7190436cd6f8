"""Serve `text.upper` with plain pyzmq, across broker restarts. Needs `pip install pyzmq msgspec lz4`, and not covey.

Usage: python serve.py STATE_DIR
Then:  covey call text upper text=hello
"""

import sys

import lz4.block
import zmq
from msgspec import msgpack

SERVICE = "text"
REQUEST, REPLY, ERROR, EVENT, CONTROL = range(1, 6)
FIELDS = {  # The envelope's fields in order, with their defaults.
    "kind": 0, "ids": [], "source": "", "destination": "", "topic": "", "count": 1, "cluster": "", "role": 0, "uid": -1,
    "budget": 0.0, "sequence": 0, "compressed": False, "welcome": False, "causes": [], "request_ids": [], "key": "",
    "lost": 0, "abouts": [], "which": b"", "run": 0, "earlier": 0, "at": 0, "headers": [],
}  # fmt: skip
UPPER = {
    "verb": "upper",
    "summary": "Return the text in upper case.",
    "role": "look",
    "arguments": {"properties": {"text": {"type": "string"}}, "required": ["text"]},
}


def run(method, arguments, headers):
    """Return the kind and the body of the response. A method that changes something must check the caller's role."""
    if method == "ping":
        return REPLY, {"service": SERVICE}
    if method == "describe":
        return REPLY, [UPPER]
    if method != "upper":
        return ERROR, {"code": "bus.no_verb", "message": f"'{SERVICE}' has no verb '{method}'"}
    if not (isinstance(arguments, dict) and isinstance(arguments.get("text"), str)):
        return ERROR, {"code": "bus.bad_arguments", "message": "`text` must be a string"}
    if headers.get("locale") == "tr":  # Turkish keeps the dot.
        return REPLY, arguments["text"].replace("i", "İ").upper()
    return REPLY, arguments["text"].upper()


def send(socket, body, **fields):
    socket.send_multipart([b"\x02" + msgpack.encode(list((FIELDS | fields).values())), body])


def respond(socket, envelope, body):
    """Answer each request of a message, which may be a batch."""
    count, causes = envelope["count"], envelope["causes"]
    headers = envelope["headers"] or [{}]
    if len(headers) == 1:  # One map stands for all items.
        headers = headers * count
    try:
        value = msgpack.decode(lz4.block.decompress(body) if envelope["compressed"] else body)
    except ValueError, RecursionError, lz4.block.LZ4BlockError:  # The broker does not check bodies.
        value = None
    items = [value] if count == 1 else value if isinstance(value, list) and len(value) == count else [None] * count
    for index, arguments in enumerate(items):
        topic = envelope["abouts"][envelope["which"][index]][1] if envelope["abouts"] else envelope["topic"]
        kind, result = run(topic.removeprefix(f"{SERVICE}.").partition(".")[0], arguments, headers[index])
        if envelope["ids"] and envelope["ids"][index]:  # Otherwise the request is one-way.
            ids, cause = [envelope["ids"][index]], causes[index : index + 1] if len(causes) > 1 else causes
            send(
                socket,
                msgpack.encode(result),
                kind=kind,
                ids=ids,
                destination=envelope["source"],
                topic=topic,
                causes=cause,
            )


def say_hello(socket):
    send(socket, msgpack.encode({"services": [SERVICE]}), kind=CONTROL, topic="hello")


def main(state):
    with (
        zmq.Context() as context,
        context.socket(zmq.DEALER) as socket,
        socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED) as monitor,
    ):
        socket.linger = 0
        socket.connect(f"ipc://{state}/run/bus.sock")
        totals = reported = None  # The messages and bytes that were read since the first welcome.
        while True:
            if monitor in zmq.select([socket, monitor], [], [])[0]:
                monitor.recv_multipart()  # libzmq has connected or reconnected. The broker does not know this client.
                totals = None
                say_hello(socket)
                continue
            frame, body = socket.recv_multipart()
            envelope = FIELDS | dict(zip(FIELDS, msgpack.decode(frame[1:]), strict=False))
            if envelope["kind"] == REQUEST:
                respond(socket, envelope, body)
            elif (envelope["kind"], envelope["topic"]) == (ERROR, "hello"):
                sys.exit(msgpack.decode(body)["message"])
            elif envelope["topic"] == "hello?":
                totals = None
                say_hello(socket)
            elif envelope["topic"] == "welcome" and totals is None:
                totals = reported = [0, 0]
                print("serving", flush=True)
            if totals is not None:
                totals = [totals[0] + 1, totals[1] + len(frame) + len(body)]
                if totals[0] - reported[0] >= 500 or totals[1] - reported[1] >= 256 * 1024:
                    send(socket, b"", kind=CONTROL, topic="read", ids=totals)
                    reported = totals


if __name__ == "__main__":
    main(sys.argv[1])
