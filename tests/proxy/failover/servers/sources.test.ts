import { afterAll, expect, test } from "bun:test";
import { readFileSync } from "node:fs";
import { loadConfig } from "../../../../core/config/load.ts";
import {
  dnsSource,
  type PatroniTls,
  patroniSource,
} from "../../../../proxy/failover/servers/sources.ts";
import { serverCertificate } from "../../../cluster/harness/certificate.ts";
import { dnsServer } from "../../../cluster/harness/dns_server.ts";
import { Scope } from "../../../cluster/harness/machine.ts";

function configOf(lines: Readonly<Record<string, string | number>>) {
  const text = Object.entries(lines)
    .map(([name, value]) => `${name} = '${value}'`)
    .join("\n");
  const readFile = (path: string) => (path === "/c" ? text : undefined);
  return loadConfig({ file: "/c", readFile, osHostname: "localhost" }).config;
}

const never = new AbortController().signal;
const noTls = () => ({ ca: undefined, cert: undefined, key: undefined });

const cluster = { members: [{ name: "a", role: "leader", host: "127.0.0.1", port: 5432 }] };
const requested: (string | null)[] = [];
const patroni = Bun.serve({
  port: 0,
  hostname: "127.0.0.1",
  fetch(request) {
    requested.push(request.headers.get("authorization"));
    return new URL(request.url).pathname === "/cluster"
      ? Response.json(cluster)
      : new Response("?", { status: 404 });
  },
});
const broken = Bun.serve({
  port: 0,
  hostname: "127.0.0.1",
  fetch: () => new Response("out of order", { status: 503 }),
});
afterAll(async () => {
  await Promise.all([patroni.stop(true), broken.stop(true)]);
});

test("one responding endpoint is enough, and it gets the credentials", async () => {
  const config = configOf({
    cluster_source: "patroni",
    patroni_endpoints: `http://127.0.0.1:${broken.port}, http://127.0.0.1:${patroni.port}`,
    patroni_user: "pgpool",
    patroni_password: "se:cret",
  });
  const received = await patroniSource(() => config, noTls)(never);
  expect(received.members).toEqual([{ name: "a", host: "127.0.0.1", port: 5432 }]);
  expect(received.leader).toBe("a");
  expect(requested).toEqual([`Basic ${btoa("pgpool:se:cret")}`]);
});

test("TLS: mutual authentication with the REST API", async () => {
  await using scope = new Scope();
  const files = await serverCertificate(scope);
  const [cert, key] = [readFileSync(files.cert, "utf8"), readFileSync(files.key, "utf8")];
  const strict = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    tls: { cert, key, ca: cert, requestCert: true, rejectUnauthorized: true },
    fetch: () => Response.json(cluster),
  });
  const config = configOf({
    cluster_source: "patroni",
    patroni_endpoints: `https://localhost:${strict.port}`,
  });
  const askWith = (tls: PatroniTls) =>
    patroniSource(
      () => config,
      () => tls,
    )(never);
  expect((await askWith({ ca: cert, cert, key })).leader).toBe("a");
  await expect(askWith({ ca: undefined, cert, key })).rejects.toThrow(/certificate/i);
  await expect(askWith({ ca: cert, cert: undefined, key: undefined })).rejects.toThrow();
  await strict.stop(true);
});

test("errors are reported per endpoint", async () => {
  const config = configOf({
    cluster_source: "patroni",
    patroni_endpoints: `http://127.0.0.1:${broken.port}`,
  });
  const source = patroniSource(() => config, noTls);
  await expect(source(never)).rejects.toThrow(/^http:\/\/127.0.0.1:\d+: HTTP status 503/);
});

test("each address from the configured DNS server is a server", async () => {
  const addresses = ["127.0.0.1", "127.0.0.2", "::1"];
  const server = await dnsServer(() => addresses);
  const config = configOf({
    cluster_source: "dns",
    dns_name: "db.test",
    dns_port: 5433,
    dns_server: server.address,
  });
  const source = dnsSource(() => config);
  const { members } = await source(never);
  expect(members.map(({ host, port }) => `${host} ${port}`)).toEqual(
    addresses.map((host) => `${host} 5433`),
  );
  addresses.length = 0;
  await expect(source(never)).rejects.toThrow();
  server.close();
});

test("an endpoint that lists no server is skipped", async () => {
  await using empty = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    fetch: () => Response.json({ members: [] }),
  });
  const config = configOf({
    cluster_source: "patroni",
    patroni_endpoints: `http://127.0.0.1:${empty.port}, http://127.0.0.1:${patroni.port}`,
  });
  expect((await patroniSource(() => config, noTls)(never)).leader).toBe("a");
});

test.each([
  ["/", "/cluster"],
  ["/db1", "/db1/cluster"],
  ["/db1/", "/db1/cluster"],
  ["/cluster", "/cluster"],
  ["/patroni", "/cluster"],
  ["/patroni/", "/patroni/cluster"],
])("an endpoint with the path %s is queried at %s", async (path, expected) => {
  await using server = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    routes: { [expected]: Response.json(cluster) },
  });
  const config = configOf({
    cluster_source: "patroni",
    patroni_endpoints: `http://127.0.0.1:${server.port}${path}`,
  });
  expect((await patroniSource(() => config, noTls)(never)).leader).toBe("a");
});
