/**
 * Measures the minimum cost of a proxy on pgpool's own sockets: it passes bytes between a client
 * and a server connection without reading them. So the bench shows which part of a figure belongs
 * to the session, and which to the kernel, the servers and the clients.
 *
 *
 *   bun tests/bench/relay.ts --port PORT --server PORT [--server PORT] [--repeat | --share
 *   CONNECTIONS | --replicate]
 *
 *  Several servers get the same number of connections. With `--repeat` each client's first request
 *  is passed on, and the following ones get the same response immediately: no query cache can do
 *  less. With `--share` a client has a connection only from its request to the next ReadyForQuery:
 *  no transaction pooler can do less. With `--replicate` two servers get the simple queries of
 *  TPC-B in the order of native replication. The first one is also asked for the time with the
 *  INSERT, which the second one gets with that time.
 */
import { parseArgs } from "node:util";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import {
  decodeTimestamp,
  startsWithTimestamp,
  TIMESTAMP_RESPONSE_SIZE,
  withTimestampRequest,
} from "../../proxy/session/replication/timestamp_request.ts";
import { type Waiter, WaitQueue } from "../../proxy/transaction_pool/wait_queue.ts";
import type { Conn, ConnHandler } from "../../proxy/transport/conn.ts";
import { openKernelTransport } from "../../proxy/transport/kernel/transport.ts";

type Kept = { readonly conn: Conn; readonly greeting: Uint8Array };

const READY_FOR_QUERY = 0x5a;
const sslRequestSize = encodeFrontend({ kind: "SSLRequest" }).length;
const refusal = Buffer.from("N");
const [TERMINATE] = encodeFrontend({ kind: "Terminate" });
const discard = encodeFrontend({ kind: "Query", sql: "DISCARD ALL" });

const { values: args } = parseArgs({
  options: {
    port: { type: "string" },
    server: { type: "string", multiple: true, default: [] },
    repeat: { type: "boolean", default: false },
    share: { type: "string" },
    replicate: { type: "boolean", default: false },
  },
});
const transport = await openKernelTransport();

const handler = (onData: ConnHandler["onData"], other?: Conn): ConnHandler => ({
  onData,
  onDrain: () => other?.resume(),
  onClose: () => other?.destroy(),
});

const isReady = (chunk: Uint8Array): boolean => chunk[chunk.length - 6] === READY_FOR_QUERY;

let opened = 0;

async function open(startup: Uint8Array): Promise<Kept> {
  const port = Number(args.server[opened++ % args.server.length]);
  const target = { kind: "tcp", host: "127.0.0.1", port } as const;
  const conn = await transport.connect(target, { timeoutMs: 10_000 });
  const chunks: Uint8Array[] = [];
  await new Promise<void>((resolve) => {
    conn.handler = handler((chunk) => {
      chunks.push(chunk.slice());
      if (isReady(chunk)) resolve();
    });
    conn.send(startup);
  });
  return { conn, greeting: Buffer.concat(chunks) };
}

// ---------------------------------------------------------------- a connection for each client

/** Connections of earlier clients that wait for the next one, as in pgpool and PgBouncer. */
const idle: Kept[] = [];

function release(kept: Kept): void {
  kept.conn.handler = handler((chunk) => {
    if (isReady(chunk)) idle.push(kept);
  });
  kept.conn.send(discard);
}

async function serveAlone(client: Conn, startup: Uint8Array): Promise<void> {
  const kept = idle.pop() ?? (await open(startup));
  const server = kept.conn;
  const { repeat } = args;
  /** By the type of the request's first message. */
  const responses: (Uint8Array | undefined)[] = [];
  const pieces: Uint8Array[] = [];
  let requested = 0;
  server.handler = handler((chunk) => {
    if (repeat) {
      pieces.push(chunk.slice());
      if (isReady(chunk)) responses[requested] = Buffer.concat(pieces.splice(0));
    }
    if (!client.send(chunk)) server.pause();
  }, client);
  client.handler = {
    onData(chunk) {
      requested = chunk[0] ?? 0;
      const response = responses[requested];
      if (requested === TERMINATE) client.end(true);
      else if (response !== undefined) client.send(response);
      else if (!server.send(chunk)) client.pause();
    },
    onDrain: () => server.resume(),
    onClose: () => release(kept),
  };
  client.send(kept.greeting);
}

// ---------------------------------------------------------------- shared connections

const free: SharedServer[] = [];
const waiting = new WaitQueue<SharingClient>();
let sharedGreeting: Promise<Uint8Array> | undefined;

class SharedServer implements ConnHandler {
  readonly #conn: Conn;
  #client: Conn | undefined;

  constructor(conn: Conn) {
    this.#conn = conn;
    conn.handler = this;
  }

  ask(client: Conn, request: Uint8Array): void {
    this.#client = client;
    this.#conn.send(request);
  }

  onData(chunk: Uint8Array): void {
    this.#client?.send(chunk);
    if (!isReady(chunk)) return;
    const next = waiting.first;
    if (next === undefined) free.push(this);
    else {
      waiting.remove(next);
      this.ask(next.conn, next.request);
    }
  }

  onDrain(): void {}
  onClose(): void {}
}

class SharingClient implements ConnHandler, Waiter {
  readonly conn: Conn;
  position = 0;
  request: Uint8Array = refusal;

  constructor(conn: Conn) {
    this.conn = conn;
  }

  onData(chunk: Uint8Array): void {
    if (chunk[0] === TERMINATE) {
      this.conn.end(true);
      return;
    }
    const server = free.pop();
    if (server !== undefined) server.ask(this.conn, chunk);
    else {
      this.request = chunk.slice();
      waiting.add(this, 0);
    }
  }

  onDrain(): void {}
  onClose(): void {}
}

/** Resolves to the greeting of the first connection. */
async function openShared(startup: Uint8Array): Promise<Uint8Array> {
  const all = await Promise.all(Array.from({ length: Number(args.share) }, () => open(startup)));
  free.push(...all.map(({ conn }) => new SharedServer(conn)));
  return (all[0] as Kept).greeting;
}

async function serveSharing(client: Conn, startup: Uint8Array): Promise<void> {
  client.handler = new SharingClient(client);
  sharedGreeting ??= openShared(startup);
  client.send(await sharedGreeting);
}

// ---------------------------------------------------------------- two servers that get the same writes

/** The servers that get a Query together, one group after the other. */
type Order = readonly (readonly number[])[];

/** By the first letter of the Query: BEGIN, SELECT and END. */
const orders: Readonly<Record<string, Order>> = { B: [[0, 1]], S: [[0]], E: [[1], [0]] };
const orderOfWrites: Order = [[0], [1]];
const keyword = "CURRENT_TIMESTAMP";
/** What follows the keyword in the INSERT, with the zero at the end of the text. */
const tail = ");\0";
const idlePairs: (readonly [Kept, Kept])[] = [];

/** The INSERT with the time in the place of its keyword. */
function withTime(insert: Uint8Array, time: string): Uint8Array {
  const head = insert.subarray(0, insert.length - tail.length - keyword.length);
  const created = Buffer.concat([head, Buffer.from(`'${time}'${tail}`)]);
  created.writeInt32BE(created.length - 1, 1);
  return created;
}

async function serveReplicating(client: Conn, startup: Uint8Array): Promise<void> {
  const pair = idlePairs.pop() ?? (await Promise.all([open(startup), open(startup)]));
  let query: Uint8Array = refusal;
  let letter = "";
  let step = 0;
  let pending = 0;
  const askNext = (): boolean => {
    const servers = (orders[letter] ?? orderOfWrites)[step++];
    if (servers === undefined) return false;
    pending = servers.length;
    const message = letter === "I" && step === 1 ? withTimestampRequest(query) : query;
    for (const server of servers) pair[server]?.conn.send(message);
    return true;
  };
  for (const { conn } of pair) {
    conn.handler = handler((response) => {
      if (!isReady(response)) throw new Error("an answer has come in pieces");
      if (startsWithTimestamp(response)) {
        query = withTime(query, decodeTimestamp(response));
        if (response.length === TIMESTAMP_RESPONSE_SIZE) return;
      }
      if (--pending === 0 && !askNext()) client.send(response);
    });
  }
  client.handler = {
    onData(chunk) {
      if (chunk[0] === TERMINATE) return client.end(true);
      letter = String.fromCharCode(chunk[5] ?? 0);
      query = chunk.slice();
      step = 0;
      askNext();
    },
    onDrain() {},
    onClose: () => idlePairs.push(pair),
  };
  client.send(pair[0].greeting);
}

// ---------------------------------------------------------------- listening

const serveWhole = args.replicate ? serveReplicating : serveAlone;
const serve = args.share === undefined ? serveWhole : serveSharing;
const port = Number(args.port);
await transport.listen({ kind: "tcp", host: "127.0.0.1", port, backlog: 2048 }, (client) => {
  client.handler = handler((chunk) => {
    if (chunk.length === sslRequestSize) client.send(refusal);
    else void serve(client, chunk.slice());
  });
});
