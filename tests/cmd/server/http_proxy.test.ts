import { expect, test } from "bun:test";

test("requests to Patroni and etcd ignore http_proxy", async () => {
  const paths: string[] = [];
  const local = { port: 0, hostname: "127.0.0.1" };
  await using proxy = Bun.serve({ ...local, fetch: () => new Response("", { status: 502 }) });
  await using server = Bun.serve({
    ...local,
    fetch(request) {
      paths.push(new URL(request.url).pathname);
      return Response.json({ members: [{ name: "a", role: "leader", host: "::1", port: 5432 }] });
    },
  });
  // A child process keeps the proxy setting away from other tests.
  const script = `
    import { patroniSource } from "../../../proxy/failover/servers/sources.ts";
    import { EtcdClient } from "../../../watchdog/etcd/client.ts";
    const endpoints = ["${server.url.origin}"];
    const config = { patroni_endpoints: endpoints, patroni_user: "" };
    await patroniSource(() => config, () => ({}))(new AbortController().signal);
    await new EtcdClient({ endpoints, prefix: "/p/", user: "" }).revoke("7");`;
  const child = Bun.spawn([process.execPath, "-e", script], {
    cwd: import.meta.dir,
    env: { http_proxy: proxy.url.origin },
  });
  expect(await child.exited).toBe(0);
  expect(paths).toEqual(["/cluster", "/v3/lease/revoke"]);
});
