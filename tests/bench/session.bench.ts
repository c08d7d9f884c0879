/**
 * Measures a session without sockets for one query: from the client's bytes to those for the node,
 * and the response back. Run it with `bun tests/bench/session.bench.ts`.
 */

import { bench, group, run } from "mitata";
import { nodeId } from "../../core/base/state.ts";
import { commandComplete, encodeBackend, readyForQuery } from "../../core/wire/backend.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { accessCodes } from "../../proxy/catalog/lookups/catalog_access.ts";
import { RelationCache } from "../../proxy/catalog/lookups/relcache.ts";
import { StatementParser } from "../../proxy/parser/parser.ts";
import type { ByteSink } from "../../proxy/protocol/pending_response.ts";
import { QueryCache } from "../../proxy/query_cache/query_cache.ts";
import { SharedFastPathCache } from "../../proxy/session/forwarding/fast_path/fast_path_cache.ts";
import { SessionRouter } from "../../proxy/session/router/router.ts";
import { Session } from "../../proxy/session/session.ts";
import { StatementPolicies } from "../../proxy/session/statements/statement_policies.ts";
import { InternalQueryWaits } from "../../proxy/stats/internal_query_waits.ts";
import { runOn } from "../proxy/catalog/fake_catalogs.ts";
import { cacheParams } from "../proxy/query_cache/cache_params.ts";
import { clusterOf, rulesOf, trackingOf } from "../proxy/routing/rules.ts";
import { type Exchange, longRun, medianOfLongRuns } from "./long_run.ts";
import { percentile } from "./table.ts";

const parser = await StatementParser.load();
const sink: ByteSink = { send: () => true, pause() {}, resume() {} };

const sql = "SELECT abalance FROM pgbench_accounts WHERE aid = ";

const linksOf = new WeakMap<Session, ReturnType<Session["currentLinks"]>>();

function sessionOf(nodes: number, cache?: QueryCache) {
  const engine = {
    parser,
    rules: rulesOf({}),
    relcache: new RelationCache({ sizeMax: 256, expireMs: 0, clock: () => 0 }),
    coarseNow: 0,
    writes: trackingOf(() => 0),
    nodeOfPid: () => undefined,
    random: Math.random,
    state: clusterOf(Array.from({ length: nodes }, () => ({}))),
  };
  const ids = Array.from({ length: nodes }, (_, id) => nodeId(id));
  const router = new SessionRouter({
    engine,
    user: "u",
    database: "d",
    applicationName: "",
    nodes: ids,
    reset: true,
  });
  router.session.loadBalanceNode = nodeId(nodes - 1);
  // The catalogs have been read, as after the first statements of a session.
  router.catalog.catalogAccess.record(accessCodes.all);
  runOn({ relations: { pgbench_accounts: {} } }, router.catalog.model.source.read(true));
  const session = new Session({
    commonRequests: new SharedFastPathCache(),
    ports: {
      client: sink,
      ended() {},
      logError(error) {
        throw error;
      },
      servers: {
        dropped() {},
        parameterStatus() {},
        checkShutdown() {},
        primaryNeeded() {},
        primaryMoved() {},
      },
      executeCommand: () => {
        throw new Error("nothing is asked of pgpool");
      },
      policies: new StatementPolicies(),
      recorder: {
        statement() {},
        unparsable() {},
        waits: new InternalQueryWaits(() => 0),
        sent() {},
        onError() {},
      },
      soon: queueMicrotask,
      onMismatch: async () => false,
    },
    router,
    nodes: ids.map((id) => ({ id, sink })),
    primary: nodeId(0),
    transparent: false,
    cache: cache && {
      cache,
      database: "d",
      pidOf: () => 0,
      connectionOf: (link) => link,
      serverIdOf: () => undefined,
      majorOf: () => 15,
      recordHit() {},
    },
  });
  linksOf.set(session, session.currentLinks());
  return session;
}

/** Answers the query cache's first query, for the session's settings. */
function respondToLookups(session: Session): void {
  session.fromClient(encodeFrontend({ kind: "Query", sql: `${sql}0` }));
  const received = [
    encodeBackend({ kind: "ParseComplete" }),
    encodeBackend({ kind: "BindComplete" }),
    encodeBackend({ kind: "DataRow", values: [Buffer.from("UTF8 settings")] }),
    commandComplete("SELECT 1"),
    encodeBackend({ kind: "CloseComplete" }),
    encodeBackend({ kind: "CloseComplete" }),
    readyForQuery("I"),
  ];
  session.fromNode(session.primaryLink, Buffer.concat(received));
  response(session, 1, simpleResponse);
}

const row = encodeBackend({ kind: "DataRow", values: [Buffer.from("12345")] });
const description = encodeBackend({
  kind: "RowDescription",
  fields: [
    {
      name: "abalance",
      tableId: 1,
      columnNumber: 1,
      typeId: 23,
      typeSize: 4,
      typeModifier: -1,
      format: 0,
    },
  ],
});
const simpleResponse = Buffer.concat([
  description,
  row,
  commandComplete("SELECT 1"),
  readyForQuery("I"),
]);
const extendedResponse = (parses: boolean) =>
  Buffer.concat([
    ...(parses ? [encodeBackend({ kind: "ParseComplete" })] : []),
    encodeBackend({ kind: "BindComplete" }),
    description,
    row,
    commandComplete("SELECT 1"),
    readyForQuery("I"),
  ]);

const bindToSync = (statement: string) =>
  Buffer.concat([
    encodeFrontend({
      kind: "Bind",
      portal: "",
      statement,
      parameterFormats: [],
      parameters: [Buffer.from("4711")],
      resultFormats: [],
    }),
    encodeFrontend({ kind: "Describe", target: "P", name: "" }),
    encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 }),
    encodeFrontend({ kind: "Sync" }),
  ]);

function cachingSession(): Session {
  const clock = () => 0;
  const session = sessionOf(1, new QueryCache({ params: cacheParams, clock }));
  respondToLookups(session);
  return session;
}

group("with the query cache", () => {
  const session = cachingSession();
  let aid = 1;
  bench("misses, new constants", () => {
    session.fromClient(encodeFrontend({ kind: "Query", sql: sql + aid++ }));
    response(session, 1, simpleResponse);
  });
  bench("hits", () => {
    session.fromClient(encodeFrontend({ kind: "Query", sql: `${sql}0` }));
    if (session.busy) throw new Error("it was no hit");
  });
});

for (const nodes of [1, 2]) {
  group(`${nodes} node${nodes === 1 ? "" : "s"}`, () => {
    const simple = sessionOf(nodes);
    let aid = 0;
    const query = (text: string) => {
      simple.fromClient(encodeFrontend({ kind: "Query", sql: text }));
      if (!simple.busy) throw new Error("nothing was sent");
      response(simple, nodes, simpleResponse);
    };
    bench("simple, new constants", () => query(sql + aid++));
    bench("simple, same text", () => query(`${sql}1`));
    const extended = sessionOf(nodes);
    const parse = encodeFrontend({
      kind: "Parse",
      statement: "",
      sql: `${sql}$1`,
      parameterTypes: [],
    });
    const message = Buffer.concat([parse, bindToSync("")]);
    bench("extended", () => {
      extended.fromClient(message.slice());
      response(extended, nodes, extendedResponse(true));
    });
    const prepared = sessionOf(nodes);
    prepared.fromClient(
      Buffer.concat([
        encodeFrontend({ kind: "Parse", statement: "p", sql: `${sql}$1`, parameterTypes: [] }),
        encodeFrontend({ kind: "Sync" }),
      ]),
    );
    response(
      prepared,
      nodes,
      Buffer.concat([encodeBackend({ kind: "ParseComplete" }), readyForQuery("I")]),
    );
    const bound = bindToSync("p");
    bench("prepared", () => {
      prepared.fromClient(bound.slice());
      response(prepared, nodes, extendedResponse(false));
    });
  });
}

function response(session: Session, nodes: number, bytes: Uint8Array): void {
  // The links are kept, as by a client's connections. Asking the session for them would end its relaying.
  const link = linksOf.get(session)?.[nodes - 1];
  if (link === undefined) throw new Error("no link");
  session.fromNode(link, bytes.slice());
  if (session.busy) throw new Error("something is still due");
}

await run();
printCosts();
printExtraOfMisses();
await printLongRuns();
process.exit(0);

/** Also measures CPU time, which other programs on the machine do not change. */
function printCosts(): void {
  const size = 4000;
  const parse = (statement: string) =>
    encodeFrontend({ kind: "Parse", statement, sql: `${sql}$1`, parameterTypes: [] });
  const [plain, prepared] = [sessionOf(1), sessionOf(1)];
  prepared.fromClient(
    Buffer.concat([
      parse("p"),
      encodeFrontend({ kind: "Describe", target: "S", name: "p" }),
      encodeFrontend({ kind: "Sync" }),
    ]),
  );
  const prepares = [
    encodeBackend({ kind: "ParseComplete" }),
    encodeBackend({ kind: "ParameterDescription", parameterTypes: [23] }),
    description,
    readyForQuery("I"),
  ];
  response(prepared, 1, Buffer.concat(prepares));
  const queries = Array.from({ length: size }, (_, aid) =>
    encodeFrontend({ kind: "Query", sql: sql + aid }),
  );
  const unit = Buffer.concat([parse(""), bindToSync("")]);
  const bound = bindToSync("p");
  const cases = [
    ["simple", plain, (index: number) => queries[index] as Uint8Array, simpleResponse],
    ["extended", plain, () => unit, extendedResponse(true)],
    ["prepared", prepared, () => bound, extendedResponse(false)],
  ] as const;
  for (const [name, session, messageAt, answered] of cases) {
    const costs: number[] = [];
    for (let batch = 0; batch < 150; batch++) {
      const before = process.cpuUsage();
      for (let index = 0; index < size; index++) {
        session.fromClient(messageAt(index));
        response(session, 1, answered);
      }
      const { user, system } = process.cpuUsage(before);
      costs.push((user + system) / size);
    }
    const median = percentile(costs.slice(50), 0.5)?.toFixed(2);
    console.log(`In the ${name} protocol a query costs the session ${median} µs of the CPU.`);
  }
}

async function printLongRuns(): Promise<void> {
  const update = "UPDATE pgbench_accounts SET abalance = 0 WHERE aid = ";
  const kinds = {
    "a read": [sql],
    "a write": [update],
    "a statement of a transaction": ["BEGIN", update, sql, "COMMIT"],
  };
  let isCompiled = false;
  for (const [kind, texts] of Object.entries(kinds)) {
    const filled = (text: string, value: number | string) => text.replace(/= $/, `= ${value}`);
    const statusAt = (at: number) => (at < texts.length - 1 ? "T" : "I");
    const queryOf = (text: string, aid: number) =>
      encodeFrontend({ kind: "Query", sql: filled(text, aid) });
    const queries = Array.from({ length: 1000 }, (_, aid): Exchange => {
      const at = aid % texts.length;
      return [queryOf(texts[at] as string, aid), statusAt(at)];
    });
    const parses = texts.map((text, at) =>
      Buffer.concat([
        encodeFrontend({
          kind: "Parse",
          statement: `p${at}`,
          sql: filled(text, "$1"),
          parameterTypes: [],
        }),
        encodeFrontend({ kind: "Sync" }),
      ]),
    );
    // The first read of a client may ask the catalogs.
    const first = [queryOf(update, 0), queryOf(sql, 0)];
    if (!isCompiled) {
      const cost = (await longRun(first, queries)).toFixed(2);
      console.log(`The first million reads of a new engine cost ${cost} µs, with its compilation.`);
      isCompiled = true;
    }
    const simple = await medianOfLongRuns(first, queries);
    const binds = texts.map((_, at): Exchange => [bindToSync(`p${at}`), statusAt(at)]);
    const prepared = await medianOfLongRuns([...first, ...parses], binds);
    const costs = `${simple.toFixed(2)} µs simple, ${prepared.toFixed(2)} µs prepared`;
    console.log(`With logins and garbage collection ${kind} costs the engine ${costs}.`);
  }
}

/**
 * Runs batches with and without the cache in turn. It measures CPU time, which other programs on the
 * machine do not change.
 */
function printExtraOfMisses(): void {
  const size = 2000;
  let aid = 0;
  const cpuOf = (session: Session): number => {
    const queries = Array.from({ length: size }, () =>
      encodeFrontend({ kind: "Query", sql: sql + aid++ }),
    );
    const before = process.cpuUsage();
    for (const query of queries) {
      session.fromClient(query);
      response(session, 1, simpleResponse);
    }
    const { user, system } = process.cpuUsage(before);
    return (user + system) / size;
  };
  const [caching, plain] = [cachingSession(), sessionOf(1)];
  const extras: number[] = [];
  for (let batch = 0; batch < 200; batch++) extras.push(cpuOf(caching) - cpuOf(plain));
  const [p50, p75] = [0.5, 0.75].map((p) => percentile(extras.slice(50), p)?.toFixed(1));
  console.log(`A miss costs ${p50} µs (p75: ${p75}) more of the CPU than without the query cache.`);
}
