// Prints the events of a node, also after either node has restarted.
// Usage: node subscribe.js STATE_DIR TOPIC [NODE]

import { decode } from "@msgpack/msgpack";
import { Connection, headersOf } from "./connection.js";

const [state, topic, node = null] = process.argv.slice(2);

const lastSequences = new Map();

// A retained event arrives again whenever the subscription is renewed, by this program or by its broker.
function isRepeat(envelope) {
  const key = `${envelope.source} ${envelope.run} ${envelope.topic}`;
  const sequence = envelope.sequence + envelope.count - 1;
  if (envelope.welcome && sequence <= lastSequences.get(key)) return true;
  lastSequences.set(key, sequence);
  return false;
}

const bus = new Connection(state);
// With `since`, a restarted node holds the subscription until it knows the grants, instead of refusing it.
let lastSeenAt = null;
bus.on("ready", () => {
  const since = lastSeenAt === null ? 0 : (Date.now() - lastSeenAt + 1) / 1000;
  lastSeenAt = Date.now();
  bus.control("subscribe", { topic, node, since });
});
bus.on("event", (envelope, body) => {
  lastSeenAt = Date.now();
  if (isRepeat(envelope)) return;
  const values = envelope.count === 1 ? [decode(body)] : decode(body);
  // Only the last item of a retained event counts.
  const first = envelope.welcome ? values.length - 1 : 0;
  for (let index = first; index < values.length; index++) {
    const headers = Object.entries(headersOf(envelope, index)).map(([name, text]) => `${name}=${text}`);
    console.log(envelope.topic, JSON.stringify(values[index]), ...headers);
  }
});
await bus.run();
