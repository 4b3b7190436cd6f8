// Reads a stream on a REQ socket, and prints each item as a line of JSON.
// Usage: node stream.js STATE_DIR SERVICE.VERB[@NODE] [JSON]

import { Request } from "zeromq";

const TIMEOUT_SECONDS = 15;

async function call(socket, method, parameters) {
  await socket.send([method, JSON.stringify(parameters), JSON.stringify({ timeout: TIMEOUT_SECONDS })]);
  const [status, body] = await socket.receive();
  const reply = JSON.parse(body);
  if (status.toString() !== "ok") throw new Error(`${reply.code}: ${reply.message}`);
  return reply;
}

// Each pull also renews the stream, so the reader must not spend 15 s on one batch.
async function* read(socket, method, parameters) {
  const { token, service, node } = await call(socket, method.replace(/(?=@)|$/, "/stream"), parameters);
  let position = 0;
  try {
    for (;;) {
      const { items, end } = await call(socket, `${service}.next_part@${node}`, { token, position });
      position += items.length;
      yield* items;
      if (end) return;
    }
  } finally {
    await call(socket, `${service}.close@${node}`, { token }).catch(() => {}); // The stream may be gone already.
  }
}

const [state, method, parameters = "{}"] = process.argv.slice(2);

// The broker reports a timeout itself. The socket's is for a broker that has stopped.
const socket = new Request({ receiveTimeout: (TIMEOUT_SECONDS + 2) * 1000, linger: 0 });
socket.connect(`ipc://${state}/run/bus.sock`);
try {
  for await (const item of read(socket, method, JSON.parse(parameters))) console.log(JSON.stringify(item));
} catch (error) {
  console.error(error.code === "EAGAIN" ? "the broker did not respond" : error.message);
  process.exitCode = 1;
} finally {
  socket.close();
}
