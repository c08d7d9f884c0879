/**
 * Measures a query without sockets while the CPU caches hold other data, as they do in real life:
 * between two messages the kernel, the servers and the clients run on the same cores. `bun
 * tests/bench/cold.bench.ts [simple|extended|prepared] [cold|warm] [hits]`; with `hits` the query
 * cache answers.
 */
import { FRONTEND } from "../../core/wire/codes.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { flushCaches } from "./caches.ts";
import { engineOf, RespondingConn, responseTo } from "./engine.ts";
import { percentile } from "./table.ts";

const CLIENTS = 32;
const QUERIES = 60_000;
/** So many messages arrive in one turn of the event loop when 32 clients of pgbench ask. */
const TOGETHER = 8;
/** The number of different results that the query cache gives. */
const KEPT = 100;

/** A connection whose answer waits until it is asked for. */
class WaitingConn extends RespondingConn {
  requested: Uint8Array | undefined;
  constructor() {
    super((bytes) => {
      if (bytes[0] !== 0 && this.isReady) {
        this.requested = bytes;
        return undefined;
      }
      return responseTo(bytes);
    });
  }
  isReady = false;
}

const servers: WaitingConn[] = [];
const areHits = process.argv[4] === "hits";
const settings = {
  max_pool: "1",
  num_init_children: String(CLIENTS),
  memory_cache_enabled: areHits ? "on" : "off",
};
const engine = engineOf(settings, () => {
  const conn = new WaitingConn();
  servers.push(conn);
  return conn;
});

const sqlOf = (aid: number | string) => `SELECT abalance FROM pgbench_accounts WHERE aid = ${aid};`;
const encoder = new TextEncoder();
const run = (statement: string, aid: number) =>
  Buffer.concat([
    encodeFrontend({
      kind: "Bind",
      portal: "",
      statement,
      parameterFormats: [],
      parameters: [encoder.encode(String(aid))],
      resultFormats: [],
    }),
    encodeFrontend({ kind: "Describe", target: "P", name: "" }),
    encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 }),
    encodeFrontend({ kind: "Sync" }),
  ]);
const parse = (statement: string) =>
  encodeFrontend({ kind: "Parse", statement, sql: sqlOf("$1"), parameterTypes: [] });
const requests: { readonly [mode: string]: (aid: number, isFirst: boolean) => Uint8Array } = {
  simple: (aid) => encodeFrontend({ kind: "Query", sql: sqlOf(aid) }),
  extended: (aid) => Buffer.concat([parse(""), run("", aid)]),
  prepared: (aid, isFirst) =>
    isFirst ? Buffer.concat([parse("P0"), run("P0", aid)]) : run("P0", aid),
};
const mode = process.argv[2] ?? "simple";
const requestOf = requests[mode] ?? notKnown();

function notKnown(): never {
  throw new Error(`no such protocol: ${mode}`);
}

const startup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([
    ["user", "ann"],
    ["database", "bench"],
  ]),
});

type Client = { readonly conn: RespondingConn; readonly server: WaitingConn; received: number };

async function logIn(): Promise<Client> {
  const conn = new RespondingConn(() => {
    client.received++;
    return undefined;
  });
  const client = { conn, server: undefined as unknown as WaitingConn, received: 0 };
  engine.accept(conn);
  conn.receive(startup);
  const before = servers.length;
  while (servers.length === before || client.received === 0) {
    await new Promise((resolve) => setImmediate(resolve));
  }
  client.server = servers[before] as WaitingConn;
  // The catalogs' answers are known after the first statement, and then the query cache is filled.
  for (let i = 0; i < (areHits ? KEPT + 1 : 2); i++) {
    const now = client.received;
    conn.receive(requestOf(Math.max(1, i), i === 0));
    while (client.received === now) await new Promise((resolve) => setImmediate(resolve));
  }
  client.server.isReady = true;
  return client;
}

const clients: Client[] = [];
for (let count = 0; count < CLIENTS; count++) clients.push(await logIn());
const isCold = process.argv[3] !== "warm";

/** The time that each of these steps takes, which follow each other in one turn of the event loop. */
function timeOf(steps: readonly (() => void)[]): number {
  if (isCold) flushCaches();
  const began = Bun.nanoseconds();
  for (const step of steps) step();
  return (Bun.nanoseconds() - began) / steps.length;
}

function responseOf(server: WaitingConn): Uint8Array {
  const { requested } = server;
  server.requested = undefined;
  if (requested === undefined || requested[0] === FRONTEND.Terminate)
    throw new Error("nothing was sent");
  return responseTo(requested);
}

/** The query cache asks for some facts again after a while, and then the client waits for the server. */
async function respondToLookups({ server }: Client): Promise<void> {
  while (server.requested !== undefined) {
    server.handler.onData(responseOf(server));
    await new Promise((resolve) => setImmediate(resolve));
  }
}

const there: number[] = [];
const back: number[] = [];
for (let query = 0; query < QUERIES; query += TOGETHER) {
  const asking = clients.slice(query % CLIENTS, (query % CLIENTS) + TOGETHER);
  const requests = asking.map((_, index) =>
    requestOf(1 + (((query + index) * 7919) % (areHits ? KEPT : 100_000)), false),
  );
  there.push(
    timeOf(
      asking.map(
        ({ conn }, i) =>
          () =>
            conn.handler.onData(requests[i] as Uint8Array),
      ),
    ),
  );
  if (areHits) {
    for (const client of asking) await respondToLookups(client);
    if (query % 64 === 0) await new Promise((resolve) => setImmediate(resolve));
    continue;
  }
  const responses = asking.map(({ server }) => responseOf(server));
  back.push(
    timeOf(
      asking.map(
        ({ server }, i) =>
          () =>
            server.handler.onData(responses[i] as Uint8Array),
      ),
    ),
  );
  if (query % 64 === 0) await new Promise((resolve) => setImmediate(resolve));
}
const inUs = (all: readonly number[], part: number) =>
  ((percentile(all.slice(all.length / 2), part) ?? 0) / 1000).toFixed(2);
const textOf = (all: readonly number[]) =>
  `${inUs(all, 0.5)} µs (${inUs(all, 0.25)}–${inUs(all, 0.75)})`;
const what = `${mode}${areHits ? ", from memory" : ""}, ${isCold ? "cold" : "warm"}`;
console.log(
  areHits ? `${what}: ${textOf(there)}` : `${what}: ${textOf(there)} there, ${textOf(back)} back`,
);
process.exit(0);
