// Prints the events of a node, also after either node has restarted.
// A local node before 0.7.0 rejects the subscription while it starts, which ends this program.
// Usage: node subscribe.js STATE_DIR TOPIC [NODE]

import { decode } from "@msgpack/msgpack";
import { Connection } from "./connection.js";

const [state, topic, node = null] = process.argv.slice(2);

const lastSequences = new Map();

// A retained event arrives again whenever the subscription is renewed, by this program or by its broker.
function isRepeat(header) {
  const key = `${header.source} ${header.run} ${header.topic}`;
  const sequence = header.sequence + header.count - 1;
  if (header.welcome && sequence <= lastSequences.get(key)) return true;
  lastSequences.set(key, sequence);
  return false;
}

const bus = new Connection(state);
bus.on("ready", () => bus.control("subscribe", { topic, node }));
bus.on("event", (header, body) => {
  if (isRepeat(header)) return;
  const values = header.count === 1 ? [decode(body)] : decode(body);
  // Only the last item of a retained event counts.
  for (const value of header.welcome ? values.slice(-1) : values) {
    console.log(header.topic, JSON.stringify(value));
  }
});
await bus.run();
