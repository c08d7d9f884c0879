/**
 * Measures a complete client without sockets: login, one read, Terminate, and the reset of the
 * server connection for the next client. Run it with `bun tests/bench/login.bench.ts [THOUSANDS OF
 * CLIENTS]`.
 *
 *  The first figures are of clients that follow each other immediately. In real life the kernel,
 *  PostgreSQL and the clients run between two steps of a login, and the CPU caches are full of
 *  their data. So the last figures are of clients where the caches are emptied before each step.
 *  They show how much code and data a login touches, and hardly change when other programs run.
 */
import { drainMicrotasks } from "bun:jsc";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { flushAllCaches } from "./caches.ts";
import { engineOf, RespondingConn } from "./engine.ts";
import { percentile } from "./table.ts";

const engine = engineOf({ max_pool: "1", num_init_children: "32" });
const startup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([
    ["user", "ann"],
    ["database", "bench"],
    ["application_name", "pgbench"],
  ]),
});
const goodbye = encodeFrontend({ kind: "Terminate" });

/** Another text for each client, as an application's. */
const query = () =>
  encodeFrontend({
    kind: "Query",
    sql: `SELECT abalance FROM pgbench_accounts WHERE aid = ${Math.floor(Math.random() * 1e6)}`,
  });

type Step = { readonly response: () => Uint8Array | undefined; receive(bytes: Uint8Array): void };

/** The steps that wait. The proxy would do each in a turn of its own. */
const steps: Step[] = [];
RespondingConn.bring = (response, receive) => void steps.push({ response, receive });

/** The next step of the proxy, for which the other side has done its part. */
function nextStep(): (() => void) | undefined {
  for (let step = steps.shift(); step !== undefined; step = steps.shift()) {
    const { response, receive } = step;
    const bytes = response();
    if (bytes !== undefined) return () => receive(bytes);
  }
  return undefined;
}

/** Logs in, asks once, and leaves. */
function arrive(): void {
  let readies = 0;
  const conn = new RespondingConn((bytes) => {
    if (bytes.at(-6) !== 0x5a) return undefined;
    readies++;
    return readies === 1 ? query() : goodbye;
  });
  steps.push({ response: () => startup, receive: () => engine.accept(conn) });
  conn.receive(startup);
}

const BATCH = 1000;
const batches: number[] = [];
const total = Number(process.argv[2] ?? 60);
for (let batch = 0; batch < total; batch++) {
  const before = process.cpuUsage();
  for (let count = 0; count < BATCH; count++) {
    arrive();
    for (let step = nextStep(); step !== undefined; step = nextStep()) {
      step();
      drainMicrotasks();
    }
  }
  const { user, system } = process.cpuUsage(before);
  batches.push((user + system) / BATCH);
  await new Promise((resolve) => setImmediate(resolve)); // for timers and the compiler
}
/** Lets the times count in which nothing else ran on the same core. */
const undisturbed = (values: readonly number[]) => percentile(values, 0.1) ?? Number.NaN;
const warm = batches.slice(batches.length / 2);
console.log(`first ${BATCH} clients: ${batches[0]?.toFixed(0)} µs each`);
console.log(`after ${(total / 2) * BATCH}: ${undisturbed(warm).toFixed(1)} µs each`);

// Emptying the caches takes so long that each login would ask the server whether its role has changed.
engine.cluster.accessValidator.isCachedAsCurrent = () => true;
const names = ["accepted", "let in", "query sent", "answer sent", "reset sent", "reset done"];
/** The microseconds of each step. */
const cold: number[][] = names.map(() => []);
for (let count = 0; count < 60; count++) {
  arrive();
  let place = 0;
  for (let step = nextStep(); step !== undefined; step = nextStep()) {
    flushAllCaches();
    const since = performance.now();
    step();
    drainMicrotasks();
    cold[place++]?.push((performance.now() - since) * 1000);
  }
}
const best = cold.map(undisturbed);
const all = best.reduce((left, right) => left + right, 0);
console.log(`with empty caches: ${all.toFixed(0)} µs each`);
for (const [at, name] of names.entries()) console.log(`  ${name}: ${best[at]?.toFixed(1)} µs`);
process.exit(0);
