// Calls a method with JSON on a REQ socket, and repeats the call only if that cannot run it twice.
// Usage: node call.js STATE_DIR SERVICE.VERB[@NODE] [JSON [HEADERS_JSON]]

import { setTimeout as sleep } from "node:timers/promises";
import { Request } from "zeromq";

const TIMEOUT_SECONDS = 10;
const MAX_ATTEMPTS = 40;
const RETRY_MILLISECONDS = 250;

// These errors can pass by themselves, as when a worker or a node is starting.
const TRANSIENT_CODES = new Set(["bus.no_service", "bus.overloaded", "bus.unreachable", "bus.unknown_node"]);

async function call(socket, method, parameters, headers) {
  const options = { timeout: TIMEOUT_SECONDS, headers };
  for (let attempt = 1; ; attempt++) {
    await socket.send([method, JSON.stringify(parameters), JSON.stringify(options)]);
    const [status, body] = await socket.receive();
    const reply = JSON.parse(body);
    if (status.toString() === "ok") return reply;

    if (reply.may_have_run) throw new Error(`${reply.code}: ${reply.message} (it may have run)`);
    if (!TRANSIENT_CODES.has(reply.code) || attempt === MAX_ATTEMPTS) {
      throw new Error(`${reply.code}: ${reply.message} (it did not run)`);
    }
    console.error(`retrying after ${reply.code}`);
    await sleep(RETRY_MILLISECONDS);
  }
}

const [state, method, parameters = "{}", headers] = process.argv.slice(2);

// The broker reports a timeout itself. The socket's is for a broker that has stopped.
const socket = new Request({ receiveTimeout: (TIMEOUT_SECONDS + 2) * 1000, linger: 0 });
socket.connect(`ipc://${state}/run/bus.sock`);
try {
  console.log(JSON.stringify(await call(socket, method, JSON.parse(parameters), headers && JSON.parse(headers))));
} catch (error) {
  console.error(error.code === "EAGAIN" ? "the broker did not respond (the call may have run)" : error.message);
  process.exitCode = 1;
} finally {
  socket.close();
}
