/** The first large COPY of a process makes it grow only a little, also where each chunk is allocated. */
// No second run: it measures the memory of a process.

import { afterAll, beforeAll, expect, test } from "bun:test";
import { ownMemoryMb } from "../bench/measure.ts";
import {
  cString,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverCertificate,
} from "./harness.ts";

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

test.each([
  ["without TLS", false, "streaming_replication"],
  ["with TLS", true, "streaming_replication"],
  ["in native replication", false, "native_replication"],
])(
  "COPY in %s needs little memory",
  async (_, ssl, backend_clustering_mode) => {
    await using mine = new Scope();
    const { key, cert } = await serverCertificate(mine);
    const config = { backend_clustering_mode, ssl, ssl_key: key, ssl_cert: cert };
    const pgpool = await Pgpool.create(mine, { backends: [server], config });
    await pgpool.untilServing();
    const client = await RawClient.connect(pgpool.tcp, 120_000);
    if (ssl) expect(await client.requestTls()).toBe("S");
    await client.login({ user: "postgres", database: "test" });
    client.send(frame("Q", cString("COPY sink FROM STDIN WHERE false")));
    await client.until("G");
    const before = ownMemoryMb(pgpool.pid);
    let peak = before;
    for (let sent = 0; sent < COPIED_MB; sent++) {
      client.send(megabyte);
      while (client.unsent > 4 * megabyte.length) await Bun.sleep(1);
      if (sent % 8 === 0) peak = Math.max(peak, ownMemoryMb(pgpool.pid));
    }
    client.send(frame("c"));
    expect((await client.until("Z")).map(({ type }) => type)).toEqual(["C", "Z"]);
    expect(peak - before).toBeLessThan(GROWTH_MB_MAX);
    await client.terminate();
  },
  180_000,
);
