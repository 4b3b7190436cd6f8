// Prints the events of a node, also after either node has restarted. A retained event can be printed again then.
// Usage: node subscribe.js STATE_DIR TOPIC [NODE]

import { decode } from "@msgpack/msgpack";
import { Connection } from "./connection.js";

const [state, topic, node = null] = process.argv.slice(2);

const bus = new Connection(state);
bus.on("ready", () => bus.control("subscribe", { topic, node }));
bus.on("event", (header, body) => {
  const values = header.count === 1 ? [decode(body)] : decode(body);
  // Only the last item of a retained event counts.
  for (const value of header.welcome ? values.slice(-1) : values) {
    console.log(header.topic, JSON.stringify(value));
  }
});
await bus.run();
