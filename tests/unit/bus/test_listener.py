"""The listener's matching of messages and connections, on a real Unix socket."""

import asyncio
import socket
from contextlib import ExitStack

import zmq
from covey.bus.transport.listener import Listener
from covey.bus.transport.sockets import new_context
from support.waiting import block_until


async def test_a_first_message_is_answered_although_others_connect_while_its_sender_is_identified(tmp_path):
    """All clients of a restarted broker connect at once, and each waits for the response to its first message."""
    path, senders = tmp_path / "socket", []

    def answer(connection, frames):
        senders.append(connection)
        listener.send(connection, frames)

    with ExitStack() as stack:
        context = stack.enter_context(new_context())
        listener = Listener(
            context, zmq.ROUTER, max_frame=1000, on_open=lambda *_: None, on_message=answer, on_close=lambda _: None
        )
        stack.callback(listener.close)
        listener.bind_ipc(path)
        monitor = listener._monitor
        on_drained = monitor._on_drained

        def connect_another_client():
            monitor._on_drained = on_drained
            stack.enter_context(socket.socket(socket.AF_UNIX)).connect(str(path))
            block_until(lambda: monitor.readable)
            on_drained()

        monitor._on_drained = connect_another_client
        client = stack.enter_context(context.socket(zmq.DEALER))
        client.linger = 0
        client.connect(f"ipc://{path}")
        client.send(b"hello")
        block_until(lambda: listener.socket.readable)
        listener.socket.drain()

        assert [bool(sender.descriptor) and not sender.ended for sender in senders] == [True]
        assert await asyncio.to_thread(client.recv) == b"hello"
