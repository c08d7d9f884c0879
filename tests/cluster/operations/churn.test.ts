/**
 * More clients than slots connect, query, idle and disconnect. Each result carries its request
 * number, to detect misrouted or reordered responses. Nothing may leak.
 */

import { expect, test } from "bun:test";
import { readdirSync, readFileSync } from "node:fs";
import { type Rng, rngOf } from "../../random.ts";
import {
  bind,
  cancelRequest,
  closeStatement,
  cString,
  execute,
  frame,
  gatherResult,
  LeakCheck,
  monitor,
  Pgpool,
  Postgres,
  parse,
  processTree,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";

/**
 * With CHURN_MINUTES it is a soak: fewer clients, for so long, and what pgpool holds must not grow.
 * CHURN_WORKERS: the number of pgpool's workers.
 */
const { CHURN_MINUTES = 0, CHURN_WORKERS = 1 } = process.env;
const minutes = Number(CHURN_MINUTES);
const sessions = 500;
const clients = minutes > 0 ? 8 : 24;

type Act = (client: RawClient, ask: () => string, random: Rng) => Promise<"goes on" | "gone">;

const only = (client: RawClient, sql: string) =>
  client.query(sql).then(({ rows, errors }) => errors[0]?.C ?? rows.map(([value]) => value).join());

const simple: Act = async (client, ask) => {
  const lookup = ask();
  expect(await only(client, `SELECT '${lookup}'`)).toBe(lookup);
  return "goes on";
};

const large: Act = async (client, ask, random) => {
  const lookup = ask();
  const { rows } = await client.query(
    `SELECT '${lookup}' || repeat('x', g) FROM generate_series(1, ${50 + random(400)}) g`,
  );
  expect(rows.every(([value]) => value?.startsWith(`${lookup}x`))).toBe(true);
  return "goes on";
};

const several: Act = async (client, ask) => {
  const [a, b] = [ask(), ask()];
  expect(await only(client, `SELECT '${a}'; SELECT '${b}'`)).toBe(`${a},${b}`);
  return "goes on";
};

const failing: Act = async (client, ask) => {
  expect(await only(client, "SELECT 1/0")).toBe("22012");
  return simple(client, ask, () => 0);
};

/** The same statement names in every session, each with a text of its own. */
const prepared: Act = async (client, ask, random) => {
  const name = `s${random(3)}`;
  const lookup = ask();
  client.send(
    closeStatement(name),
    parse(name, `SELECT '${lookup}', $1`),
    bind(name, [lookup]),
    execute(),
    sync,
  );
  const { rows, errors } = gatherResult(await client.until("Z"));
  expect([errors, rows]).toEqual([[], [[lookup, lookup]]]);
  return "goes on";
};

const pipelined: Act = async (client, ask, random) => {
  const lookups = Array.from({ length: 2 + random(20) }, ask);
  const messages = lookups.flatMap((lookup) => [
    parse("", "SELECT $1::text"),
    bind("", [lookup]),
    execute(),
    ...(random(3) === 0 ? [sync] : []),
  ]);
  const syncs = messages.filter((message) => message === sync).length;
  client.send(...messages, sync);
  const responses: (string | null)[] = [];
  for (let left = syncs + 1; left > 0; left--) {
    for (const [value] of gatherResult(await client.until("Z")).rows) responses.push(value ?? null);
  }
  expect(responses).toEqual(lookups);
  return "goes on";
};

const transaction: Act = async (client, ask, random) => {
  const lookup = ask();
  await client.rows(`BEGIN; SET LOCAL app.question = '${lookup}'`);
  await client.rows(`INSERT INTO questions VALUES ('${lookup}')`);
  expect(await only(client, "SELECT current_setting('app.question')")).toBe(lookup);
  await client.rows(random(2) === 0 ? "COMMIT" : "ROLLBACK");
  return "goes on";
};

/** What a session sets must not be seen by the next one on the same connection. */
const marking: Act = async (client, ask) => {
  expect(await only(client, "SELECT current_setting('app.mark', true)")).toBe("");
  await client.rows(`SET app.mark = '${ask()}'`);
  return "gone";
};

const vanishing: Act = async (client, ask, random) => {
  const sql = `SELECT '${ask()}', pg_sleep(0.0${random(5)}) FROM generate_series(1, 3)`;
  client.send(frame("Q", cString(sql)));
  if (random(2) === 0) await client.next();
  client.destroy();
  return "gone";
};

/** Reads nothing for a while of an answer that fills every buffer on its way. */
const pausing: Act = async (client, ask, random) => {
  client.pause();
  client.send(frame("Q", cString("SELECT repeat('x', 1000) FROM generate_series(1, 3000)")));
  await Bun.sleep(random(50)); // this is the client's own slowness, not a wait for anything
  if (random(3) === 0) {
    client.reset();
    return "gone";
  }
  client.resume();
  expect(gatherResult(await client.until("Z")).rows).toHaveLength(3000);
  return simple(client, ask, random);
};

/** The same read with other numbers, which is relayed. The client may vanish before the last answer. */
const repeating: Act = async (client, _ask, random) => {
  for (let left = 4 + random(8); left > 0; left--) {
    const number = String(random(10 ** (1 + random(8))));
    expect(await only(client, `SELECT ${number} AS repeated`)).toBe(number);
  }
  if (random(4) > 0) return "goes on";
  client.send(frame("Q", cString("SELECT 1 AS repeated")));
  client.destroy();
  return "gone";
};

const acts = [
  ...[simple, simple, large, several, failing, prepared, prepared, pipelined, pipelined],
  ...[transaction, vanishing, marking, pausing, repeating, repeating],
];

const seed = Math.floor(Math.random() * 2 ** 31);
test(
  `no client gets another's response (seed ${seed})`,
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    await primary.sql(`CREATE ROLE ${monitor} SUPERUSER LOGIN; CREATE TABLE questions (q text)`);
    const standby = await primary.createStandby();
    const pgpool = await Pgpool.create(scope, {
      backends: [primary, standby],
      config: {
        ...{ num_init_children: 8, max_pool: 2, sr_check_user: monitor },
        workers: Number(CHURN_WORKERS),
      },
    });
    await pgpool.untilServing();
    let started = 0;
    let requested = 0;
    const work = async (client: number) => {
      const random = rngOf(seed + client);
      const ask = () => `q${client}.${++requested}`;
      while (started++ < sessions || performance.now() < until)
        await oneSession(pgpool, ask, random);
    };
    const until = performance.now() + minutes * 60_000;
    const everybody = Promise.all(Array.from({ length: clients }, (_, client) => work(client)));
    if (minutes > 0) await Promise.race([everybody, Bun.sleep(minutes * 6_000)]); // a tenth of the time
    const early = held(pgpool.pid);
    await everybody;
    const late = held(pgpool.pid);
    if (minutes > 0) {
      console.log(`${started} sessions; held early and late: ${JSON.stringify([early, late])}`);
      expect(late.megabytes).toBeLessThan(early.megabytes * 1.3 + 20);
      expect(late.descriptors).toBeLessThan(early.descriptors + 20);
    }
    expect(requested).toBeGreaterThan(sessions);
    const leakCheck = await LeakCheck.open(pgpool, primary);
    await leakCheck.expectNoLeaks();
    await leakCheck.close();
  },
  300_000 + minutes * 70_000,
);

/** What pgpool's processes have in sum. */
function held(pid: number): { readonly megabytes: number; readonly descriptors: number } {
  let kilobytes = 0;
  let descriptors = 0;
  for (const member of processTree(pid)) {
    const status = readFileSync(`/proc/${member}/status`, "utf8");
    kilobytes += Number(/^VmRSS:\s+(\d+)/m.exec(status)?.[1]);
    descriptors += readdirSync(`/proc/${member}/fd`).length;
  }
  return { megabytes: Math.round(kilobytes / 1024), descriptors };
}

async function oneSession(pgpool: Pgpool, ask: () => string, random: Rng): Promise<void> {
  const client = await RawClient.connect(pgpool.tcp, 60_000);
  const parameters = { application_name: `app${random(2)}` };
  const { error, key } = await client.login({ user: "postgres", database: "test", parameters });
  expect(error).toBeUndefined();
  for (let left = 1 + random(8); left > 0; left--) {
    const act = acts[random(acts.length)] ?? simple;
    if ((await act(client, ask, random)) === "gone") break;
  }
  // A cancel request for a session that has nothing to do must hit nobody, then or later.
  if (key !== undefined && random(10) === 0) {
    const request = await RawClient.connect(pgpool.tcp, 60_000);
    request.send(cancelRequest(key.pid, key.secret));
    await request.closed();
  }
  if (random(8) === 0) client.destroy();
  else if (!client.ended) await client.terminate();
}
