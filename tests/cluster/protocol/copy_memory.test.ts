/** The first large COPY of a process makes it grow only a little, also where each chunk is allocated. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { anonymousMemoryMb } from "../../bench/measure.ts";
import { rotatedRows } from "../../runs.ts";
import {
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverCertificate,
} from "../harness/harness.ts";

const COPIED_MB = 384;
const GROWTH_MB_MAX = 64;
const megabyte = Buffer.concat(Array(1024).fill(frame("d", Buffer.from(`${"x".repeat(1018)}\n`))));

let scope: Scope;
let server: Postgres;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope);
  await server.sql("CREATE TABLE sink (line text)", "test");
}, 300_000);
afterAll(() => scope.close());

/** Copies, and calls `measure` after each megabyte. */
type Copy = (client: RawClient, measure: () => void) => Promise<void>;

const copyIn: Copy = async (client, measure) => {
  client.send(frame("Q", cString("COPY sink FROM STDIN WHERE false")));
  await client.until("G");
  for (let sent = 0; sent < COPIED_MB; sent++) {
    client.send(megabyte);
    await eventually(
      () => client.unsent,
      (unsent) => unsent <= 4 * megabyte.length,
      { what: "pgpool to read on", deadlineMs: 60_000 },
    );
    measure();
  }
  client.send(frame("c"));
};

/** The client reads nothing until the server has to wait, so pgpool must not take more than it can pass on. */
const copyOut: Copy = async (client, measure) => {
  const rows = `SELECT repeat('x', 16383) FROM generate_series(1, ${COPIED_MB * 64})`;
  client.pause();
  client.send(frame("Q", cString(`COPY (${rows}) TO STDOUT`)));
  const progress = `SELECT coalesce(max(bytes_processed), 0) FROM pg_stat_progress_copy
    JOIN pg_stat_activity USING (pid) WHERE wait_event = 'ClientWrite'`;
  let last: unknown;
  await eventually(async () => {
    const before = last;
    last = await server.value(progress);
    return last !== "0" && last === before;
  });
  client.resume();
  await client.until("H");
  for (let received = 0; received < COPIED_MB; received++) {
    measure();
    for (let row = 0; row < 64; row++) await client.next();
  }
  expect((await client.next())?.type).toBe("c");
};

const variants = [
  ["without TLS", { ssl: false }],
  ["with TLS", { ssl: true }],
  ["in native replication", { ssl: false, backend_clustering_mode: "native_replication" }],
  ["on a shared connection", { ssl: false, pool_mode: "transaction" }],
] as const;

describe.each([
  ["in", copyIn],
  ["out", copyOut],
])("COPY %s", (direction, copy) => {
  test.each(rotatedRows(variants, direction === "in" ? 0 : 2))(
    "%s needs little memory",
    async (_, settings) => {
      await using mine = new Scope();
      const { key, cert } = await serverCertificate(scope);
      const config = { ...settings, ssl_key: key, ssl_cert: cert };
      const pgpool = await Pgpool.create(mine, { backends: [server], config });
      await pgpool.untilServing();
      const client = await RawClient.connect(pgpool.tcp, 120_000);
      if (settings.ssl) expect(await client.requestTls()).toBe("S");
      await client.login({ user: "postgres", database: "test" });
      await client.rows("SELECT 1");
      const before = anonymousMemoryMb(pgpool.pid);
      let peak = before;
      let copiedMb = 0;
      await copy(client, () => {
        if (copiedMb++ % 8 === 0) peak = Math.max(peak, anonymousMemoryMb(pgpool.pid));
      });
      expect((await client.until("Z")).map(({ type }) => type)).toEqual(["C", "Z"]);
      expect(peak - before).toBeLessThan(GROWTH_MB_MAX);
      await client.terminate();
    },
    180_000,
  );
});
