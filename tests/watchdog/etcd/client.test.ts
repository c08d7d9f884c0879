/** The etcd client against mock members. */
import { afterEach, expect, test } from "bun:test";
import { checkEtcd } from "../../../cmd/server/watchdog/connections.ts";
import { EtcdClient, type EtcdSettings } from "../../../watchdog/etcd/client.ts";

type Call = { readonly path: string; readonly token: string | null; readonly body: unknown };

const servers: { stop(closeActiveConnections: boolean): unknown }[] = [];
afterEach(() => {
  for (const server of servers.splice(0)) server.stop(true);
});

function member(response: (call: Call) => Response | Promise<Response>): string {
  const server = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    fetch: async (request) => {
      const { pathname } = new URL(request.url);
      const token = request.headers.get("Authorization");
      return await response({ path: pathname, token, body: await request.json() });
    },
  });
  servers.push(server);
  return `http://127.0.0.1:${server.port}`;
}

const clientOf = (endpoints: readonly string[], more: Partial<EtcdSettings> = {}) =>
  new EtcdClient({ endpoints, prefix: "/p/", user: "", password: "", tls: undefined, ...more });

const granted = () => Response.json({ ID: "7", TTL: "6" });
const grant = { kind: "grant", seconds: 6 } as const;
const response = { kind: "granted", lease: "7", seconds: 6 } as const;
const base64 = (text: string) => Buffer.from(text).toString("base64");

test("fails over from an unresponsive member and stays with the next", async () => {
  let requested = 0;
  const silent = member(async () => {
    requested++;
    return await new Promise<Response>(() => {});
  });
  const client = clientOf([silent, member(granted)]);
  expect(await client.send(grant)).toEqual(response);
  expect(await client.send(grant)).toEqual(response);
  expect(requested).toBe(1);
});

test("reports why no member responds", async () => {
  const error = "etcdserver: request timed out";
  const client = clientOf([member(() => Response.json({ error, code: 14 }, { status: 503 }))]);
  expect(await client.send(grant)).toEqual({ kind: "failed", why: error });
});

test.each([
  ["is not valid any more", "etcdserver: invalid auth token", 16],
  ["is older than a change to users", "etcdserver: revision of auth store is old", 3],
])("logs in, and once more when its token %s", async (_, error, code) => {
  const tokens: string[] = [];
  const url = member(({ path, token, body }) => {
    if (path === "/v3/auth/authenticate") {
      expect(body).toEqual({ name: "pgpool", password: "secret" });
      tokens.push(`token${tokens.length}`);
      return Response.json({ token: tokens.at(-1) });
    }
    const isValid = token === "token1";
    return isValid ? granted() : Response.json({ error, code }, { status: 400 });
  });
  const client = clientOf([url], { user: "pgpool", password: "secret" });
  expect(await client.send(grant)).toEqual(response);
  expect(tokens).toEqual(["token0", "token1"]);
});

test("logs in once for concurrent requests, with a longer timeout", async () => {
  let logins = 0;
  const url = member(async ({ path }) => {
    if (path !== "/v3/auth/authenticate") return granted();
    logins++;
    await Bun.sleep(1200);
    return Response.json({ token: "token" });
  });
  const client = clientOf([url], { user: "pgpool", password: "secret" });
  expect(await Promise.all([client.send(grant), client.send(grant)])).toEqual([response, response]);
  expect(logins).toBe(1);
});

test("supports conditional writes and prefix reads", async () => {
  const calls: Call[] = [];
  const client = clientOf([
    member((call) => {
      calls.push(call);
      const kvs = [{ key: base64("/p/nodes/1"), value: base64("{}"), mod_revision: "12" }];
      return Response.json({
        header: { revision: "13" },
        succeeded: true,
        responses: [{ response_put: {} }, { response_range: { kvs } }],
      });
    }),
  ]);
  const written = await client.send({
    kind: "write",
    conditions: [{ key: "leader", modified: 0 }],
    changes: [{ kind: "put", key: "leader", value: "é", lease: "7" }],
  });
  const entries = [{ key: "nodes/1", value: "{}", modified: 12 }];
  expect(written).toEqual({ kind: "written", isDone: true, contents: { revision: 13, entries } });
  const read = { request_range: { key: base64("/p/"), range_end: base64("/p0") } };
  const key = base64("/p/leader");
  expect(calls).toMatchObject([
    {
      path: "/v3/kv/txn",
      body: {
        compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: "0" }],
        success: [{ request_put: { key, value: base64("é"), lease: "7" } }, read],
        failure: [read],
      },
    },
  ]);
});

test("treats an unknown lease as expired", async () => {
  const client = clientOf([member(() => Response.json({ result: { ID: "7" } }))]);
  expect(await client.send({ kind: "renew", lease: "7" })).toEqual({ kind: "renewed", seconds: 0 });
});

test("pgpool check --connect reports each member's reachability", async () => {
  const there = member(() => Response.json({ header: { revision: "1" }, responses: [] }));
  const error = "etcdserver: permission denied";
  const refusing = member(() => Response.json({ error, code: 7 }, { status: 403 }));
  const settings = { prefix: "/p/", user: "", password: "", tls: undefined };
  expect(await checkEtcd({ ...settings, endpoints: [there, refusing] })).toEqual([
    { severity: "LOG", message: `connected to etcd at ${there}` },
    { severity: "ERROR", message: `could not query etcd at ${refusing}`, detail: error },
  ]);
});

test("times out on an incomplete response", async () => {
  const endless = new ReadableStream({ start: (it) => it.enqueue('{"ID":') });
  const client = clientOf([member(() => new Response(endless)), member(granted)]);
  expect(await client.send(grant)).toEqual(response);
});

test("skips a server that sends an invalid response", async () => {
  const other = member(() => Response.json({ status: "ok" }));
  expect(await clientOf([other, member(granted)]).send(grant)).toEqual(response);
  const write = { kind: "write", conditions: [], changes: [] } as const;
  for (const request of [grant, { kind: "renew", lease: "7" } as const, write]) {
    expect((await clientOf([other]).send(request)).kind).toBe("failed");
  }
});

const message = "etcdserver: invalid auth token";
test.each([
  ["etcd 3.6", { code: 3, message: "etcdserver: revision of auth store is old" }, 400],
  ["an etcd 3.4 stream", { error: { grpc_code: 16, http_code: 401, message } }, 401],
  ["an etcd 3.6 stream", { error: { code: 16, message } }, 401],
  ["a stream that has sent its headers", { error: { code: 16, message } }, 200],
])("logs in again after a token error from %s", async (_, error, status) => {
  let logins = 0;
  const url = member(({ path, token }) => {
    if (path === "/v3/auth/authenticate") return Response.json({ token: `token${++logins}` });
    if (token === "token1") return Response.json(error, { status });
    return Response.json({ result: { TTL: "6" } });
  });
  const client = clientOf([url], { user: "pgpool", password: "secret" });
  expect(await client.send({ kind: "renew", lease: "7" })).toEqual({ kind: "renewed", seconds: 6 });
});

test("recreates a watch that etcd has canceled", async () => {
  const stop = new AbortController();
  let watches = 0;
  const url = member(() => {
    if (++watches === 2) stop.abort();
    const canceled = JSON.stringify({ result: { created: true, canceled: true } });
    return new Response(new ReadableStream({ start: (it) => it.enqueue(canceled) }));
  });
  await clientOf([url]).watch(() => {}, AbortSignal.any([stop.signal, AbortSignal.timeout(4000)]));
  expect(watches).toBe(2);
});
