// A connection to the local broker with the full protocol of docs/reference/wire.md.

import { EventEmitter } from "node:events";
import { decode, encode } from "@msgpack/msgpack";
import { Dealer } from "zeromq";

export const Kind = { REQUEST: 1, REPLY: 2, ERROR: 3, EVENT: 4, CONTROL: 5 };

const PROTOCOL = Buffer.from([2]);
const ACK_AFTER_MESSAGES = 500;
const ACK_AFTER_BYTES = 256 * 1024;
const HELLO_RETRY_MILLISECONDS = 2000;

// The envelope's fields in order, with their defaults.
const ENVELOPE = {
  kind: 0, ids: [], source: "", destination: "", topic: "", count: 1, cluster: "", role: 0, uid: -1,
  budget: 0, sequence: 0, compressed: false, welcome: false, causes: [], request_ids: [], key: "", lost: 0,
  abouts: [], which: new Uint8Array(), run: 0, earlier: 0, at: 0, headers: [],
};

// Returns the headers of an item. A message has none, one map for all of its items, or one for each.
export function headersOf(envelope, index = 0) {
  return envelope.headers[index] ?? envelope.headers[0] ?? {};
}

// Emits "ready" after each registration, and "request" and "event" with an envelope and an encoded body.
export class Connection extends EventEmitter {
  // Without a limit or a timeout, `send` queues a message at once, so several handlers can use the socket.
  #socket = new Dealer({ sendHighWaterMark: 0, sendTimeout: 0, linger: 0 });
  #hello;
  #read = null; // The messages and bytes that were read. It is null until the broker's welcome.
  #acknowledged = null;

  constructor(state, hello = {}) {
    super();
    this.#hello = { ...hello, uncompressed: true, accepts: ["backlog"] };
    // libzmq reconnects by itself, and the broker then sees a new client.
    this.#socket.events.on("handshake", () => this.#register());
    this.#socket.connect(`ipc://${state}/run/bus.sock`);
  }

  send(fields, value) {
    const envelope = encode(Object.values({ ...ENVELOPE, ...fields }));
    return this.#socket.send([Buffer.concat([PROTOCOL, envelope]), encode(value)]);
  }

  control(topic, value) {
    return this.send({ kind: Kind.CONTROL, topic }, value);
  }

  // Receives messages until the broker rejects a subscription.
  async run() {
    for await (const [frame, body] of this.#socket) {
      this.#handle(decodeEnvelope(frame), body);
      this.#acknowledge(frame.length + body.length);
    }
  }

  #register() {
    this.#read = null;
    this.control("hello", this.#hello);
  }

  #handle(envelope, body) {
    if (envelope.kind === Kind.REQUEST) {
      this.emit("request", envelope, body);
    } else if (envelope.kind === Kind.EVENT) {
      this.emit("event", envelope, body);
    } else if (envelope.kind === Kind.ERROR) {
      this.#handleRejection(envelope.topic, decode(body));
    } else if (envelope.topic === "hello?") {
      this.#register();
    } else if (envelope.topic === "backlog") {
      this.control("backlog", {}); // This also shows the broker that the event loop runs.
    } else if (envelope.topic === "welcome" && this.#read === null) {
      this.#read = { messages: 0, bytes: 0 };
      this.#acknowledged = { ...this.#read };
      this.emit("ready");
    }
  }

  #handleRejection(topic, error) {
    if (topic !== "hello") throw new Error(`${topic}: ${error.message}`);
    // A starting node does not know the grants yet.
    console.error(`the broker refused this client, retrying: ${error.message}`);
    setTimeout(() => this.control("hello", this.#hello), HELLO_RETRY_MILLISECONDS);
  }

  #acknowledge(size) {
    if (this.#read === null) return;
    this.#read.messages += 1;
    this.#read.bytes += size;
    const messages = this.#read.messages - this.#acknowledged.messages;
    const bytes = this.#read.bytes - this.#acknowledged.bytes;
    if (messages >= ACK_AFTER_MESSAGES || bytes >= ACK_AFTER_BYTES) {
      this.#acknowledged = { ...this.#read };
      this.send({ kind: Kind.CONTROL, topic: "read", ids: [this.#read.messages, this.#read.bytes] }, null);
    }
  }
}

function decodeEnvelope(frame) {
  const values = decode(frame.subarray(PROTOCOL.length));
  return Object.fromEntries(Object.keys(ENVELOPE).map((name, index) => [name, values[index] ?? ENVELOPE[name]]));
}
