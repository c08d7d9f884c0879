/** Three pgpools, one per transport, behind HAProxy. */
import { afterAll, beforeAll, describe, expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { withPeerId } from "../../../core/wire/peer_keys.ts";
import {
  cancelRequest,
  eventually,
  findProgram,
  freePort,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  serverCertificate,
  startupPacket,
  type Target,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("haproxy", "openssl");
const host = "127.0.0.1";
/** The address that HAProxy reports for its clients. */
const clientHost = "127.0.0.9";
const login = { user: "postgres", database: "test" };
const variants = [
  { transport: "kernel", workers: 2, pool_mode: "transaction" },
  { transport: "bun", pool_mode: "transaction" },
  { transport: "node", pool_mode: "statement" },
];
const [LOOPING_PEER, STOPPED_PEER] = [4, 5];

type Instance = { readonly pgpool: Pgpool } & Record<"v1" | "v2" | "unlisted", Target>;
const scope = new Scope();
const instances: Instance[] = [];
const instanceAt = (index: number) => instances[index % instances.length] as Instance;
let primary: Postgres;

async function startPgpool(index: number, ports: readonly number[]): Promise<Pgpool> {
  const { key, cert } = await serverCertificate(scope);
  const port = ports[index] as number;
  const peers = [...ports, port, await freePort()].map(
    (each, at) => `${at + 1} = host=${host} port=${each}`,
  );
  return await Pgpool.create(scope, {
    backends: [primary],
    ports: { port, pcpPort: await freePort() },
    config: {
      ...variants[index],
      ...{ ssl: true, ssl_key: key, ssl_cert: cert, log_connections: true, login_delay_after: 1 },
      ...{ proxy_protocol_addresses: `${host}/32`, peer_id: index + 1, pools_file: "pools.ini" },
    },
    hba: [`host all postgres ${clientHost}/32 trust`, "host all alice all scram-sha-256"],
    passwd: ["alice:TEXTsecret"],
    files: { "pools.ini": ["[databases]", "* =", "[peers]", ...peers].join("\n") },
  });
}

beforeAll(async () => {
  const program = findProgram("haproxy");
  if (program === undefined) return;
  primary = await Postgres.create(scope);
  const ports = [await freePort(), await freePort(), await freePort()];
  const lines = ["global", "maxconn 100", "defaults", "mode tcp", "option log-health-checks"];
  lines.push("timeout connect 1m", "timeout client 1m", "timeout server 1m");
  for (const index of variants.keys()) {
    const pgpool = await startPgpool(index, ports);
    const listen = async (options: string) => {
      const port = await freePort();
      lines.push(`listen port${port}`, `bind ${host}:${port}`);
      lines.push(`tcp-request connection set-src ipv4(${clientHost})`);
      lines.push(`server pgpool ${host}:${pgpool.port} ${options}`);
      return { host, port };
    };
    instances.push({
      pgpool,
      v1: await listen("send-proxy check"),
      v2: await listen("send-proxy-v2 proxy-v2-options crc32c check"),
      unlisted: await listen("send-proxy-v2 source 127.0.0.2"),
    });
  }
  const path = join(scope.dir, "haproxy.cfg");
  writeFileSync(path, `${lines.join("\n")}\n`);
  const haproxy = scope.start({
    name: "haproxy",
    argv: [program, "-db", "-f", path],
    logPath: `${path}.log`,
  });
  scope.defer(async () => void (await haproxy.stop("SIGTERM"))); // SIGQUIT does not stop HAProxy
  await haproxy.untilReady(async () => {
    for (const { v2 } of instances)
      await RawClient.session(v2, login, (client) => client.rows("SELECT 1"));
    return haproxy.log().split("succeeded").length > 2 * instances.length;
  });
}, 300_000);
afterAll(() => scope.close());

async function sendAndClose(target: Target, ...packets: Buffer[]) {
  const client = await RawClient.connect(target);
  client.send(...packets);
  return gatherResult(await client.closed());
}

describe.each(variants.map(({ transport }, index) => [transport, index] as const))(
  "transport %s",
  (_, index) => {
    test("health checks log no error", async () => {
      expect(instanceAt(index).pgpool.log()).not.toMatch(/FATAL|ERROR/);
    });

    test("pool_hba.conf, SHOW and the log use the client's address", async () => {
      const { pgpool, v1, v2 } = instanceAt(index);
      for (const target of [v1, v2]) {
        for (const usesTls of [false, true]) {
          const client = await RawClient.connect(target);
          if (usesTls) expect(await client.requestTls()).toBe("S");
          expect((await client.login(login)).error).toBeUndefined();
          const rows = await client.during(() => client.rows("SHOW pool_clients"));
          expect(rows).toContainEqual(expect.objectContaining({ client_host: clientHost }));
        }
      }
      await pgpool.logged(new RegExp(`connecting host=${clientHost} `));
    });

    test("a header may be split, or coalesced with the startup packet", async () => {
      const { pgpool, v1 } = instanceAt(index);
      const client = await RawClient.connect(pgpool.tcp);
      client.send(Buffer.from("PRO"));
      await RawClient.session(v1, login, (other) => other.rows("SELECT 1")); // separates the reads
      const rest = Buffer.from(`XY TCP4 ${clientHost} ${host} 1234 5432\r\n`);
      client.send(Buffer.concat([rest, startupPacket(login)]));
      expect(gatherResult(await client.until("Z")).status).toBe("I");
      await client.terminate();
      await pgpool.logged(new RegExp(`connecting host=${clientHost} port=1234\\b`));
    });

    test("a cancel request is forwarded from another pgpool", async () => {
      const client = await RawClient.connect(instanceAt(index).v2, 30_000);
      const { key } = await client.login(login);
      if (key === undefined) throw new Error("no cancel key");
      const result = client.query("SELECT pg_sleep(600)");
      const sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
      await eventually(
        () => primary.sql(sleeping),
        (rows) => rows.length === 1,
      );
      await sendAndClose(instanceAt(index + 1).v2, cancelRequest(key.pid, key.secret));
      expect(await result).toMatchObject({ errors: [{ C: "57014" }], status: "I" });
      await client.terminate();
    });
  },
);

test("login delays use the client's address", async () => {
  const { v2 } = instanceAt(1);
  await expect(
    RawClient.login(v2, { ...login, user: "alice", password: "wrong" }),
  ).rejects.toThrow();
  const rows = await RawClient.session(v2, login, (client) =>
    client.rows("SHOW pool_login_delays"),
  );
  expect(rows).toMatchObject([{ username: "alice", client_host: clientHost }]);
});

test("a header is required from listed addresses and rejected from others", async () => {
  const { pgpool, unlisted } = instanceAt(0);
  await expect(RawClient.login(pgpool.tcp, login)).rejects.toThrow("missing PROXY protocol header");
  await expect(RawClient.login(unlisted, login)).rejects.toThrow();
  await pgpool.logged(/unexpected PROXY protocol header from client 127\.0\.0\.2/);
});

test("UNKNOWN keeps the socket's address", async () => {
  const header = Buffer.from("PROXY UNKNOWN\r\n");
  const { errors } = await sendAndClose(instanceAt(0).pgpool.tcp, header, startupPacket(login));
  expect(errors.map(({ M, D }) => `${M} ${D}`).join()).toContain(`entry for host "${host}"`);
});

test("a wrong address in [peers] is logged and causes no loop", async () => {
  const { pgpool, v1 } = instanceAt(1);
  for (const id of [LOOPING_PEER, STOPPED_PEER])
    await sendAndClose(v1, cancelRequest(1, withPeerId(new Uint8Array(4), id)));
  await pgpool.logged(new RegExp(`could not send cancel request to peer ${STOPPED_PEER}`));
  expect(pgpool.log().split(`forwarding cancel request to peer ${LOOPING_PEER}`)).toHaveLength(2);
  expect(pgpool.log()).toContain("invalid cancel key: pid:1 keylen:4");
});

test("an invalid proxy_protocol_addresses is reported with its line", async () => {
  const config = { proxy_protocol_addresses: "127.0.0.1/33" };
  const { argv } = await Pgpool.create(scope, { backends: [primary], config, startLater: true });
  const { stderr } = await runCommand(argv);
  expect(stderr).toContain('invalid address "127.0.0.1/33"');
  expect(stderr).toMatch(/line \d+/);
});
