/**
 * `cluster_source = dns`: each resolved address is a server, as with a Kubernetes headless Service.
 */

import { expect } from "bun:test";
import { readFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { dnsServer } from "../harness/dns_server.ts";
import {
  eventually,
  freePort,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  superuser,
  tail,
  testNeeding,
} from "../harness/harness.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

/** Pods have addresses of their own and one port: whoever connects there is led to the server. */
async function lead(scope: Scope, host: string, port: number, { port: to }: Postgres) {
  const server = createServer((client) => {
    const behind = connect(to, "127.0.0.1");
    client.pipe(behind).pipe(client);
    client.on("error", () => behind.destroy());
    behind.on("error", () => client.destroy());
  });
  await new Promise<void>((resolve) => server.listen(port, host, resolve));
  scope.defer(() => void server.close());
}

/** The nodes that are there: `0 primary up, 2 standby up`. */
async function nodesOf(pgpool: Pgpool): Promise<string> {
  const rows = await pgpool.show("pool_nodes");
  return rows
    .map(
      ({ node_id, role, status }) => `${node_id} ${role} ${status === "waiting" ? "up" : status}`,
    )
    .join(", ");
}

const untilNodes = (pgpool: Pgpool, wanted: string) =>
  eventually(
    () => nodesOf(pgpool),
    (found) => found === wanted,
    { deadlineMs: 20_000, what: `the nodes to be "${wanted}"` },
  );

const portSql = "SELECT inet_server_port() AS port";

/** A session that reads on this server within a transaction. */
async function readingOn({ port }: Postgres, pgpool: Pgpool): Promise<RawClient> {
  const attempt = async () => {
    const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
    await client.rows("BEGIN");
    const [row] = await client.rows(portSql);
    if (Number(Object.values(row ?? {})[0]) === port) return client;
    await client.terminate();
    return undefined;
  };
  const found = await eventually(attempt, Boolean, { what: "a session that reads there" });
  if (found === undefined) throw new Error("unreachable: eventually returned what it refuses");
  return found;
}

pgTest(
  "added addresses are used, removed ones are drained, and the primary is tracked",
  async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    const [one, two] = [await primary.createStandby(), await primary.createStandby()];
    const port = await freePort();
    const hosts = ["127.0.7.1", "127.0.7.2", "127.0.7.3"] as const;
    for (const [i, server] of [primary, one, two].entries()) {
      await lead(scope, hosts[i] ?? "", port, server);
    }
    let addresses: readonly string[] = [hosts[0], hosts[1]];
    const names = await dnsServer(() => addresses);
    scope.defer(() => names.close());
    const pgpool = await Pgpool.create(scope, {
      backends: [],
      config: {
        ...{
          cluster_source: "dns",
          dns_name: "db.test",
          dns_port: port,
          dns_server: names.address,
        },
        ...{
          failover_on_backend_error: true,
          health_check_period: 1,
          health_check_user: superuser,
        },
      },
    });
    try {
      await pgpool.untilServing();
      await untilNodes(pgpool, "0 primary up, 1 standby up");
      const client = await readingOn(one, pgpool);

      addresses = [...hosts];
      await untilNodes(pgpool, "0 primary up, 1 standby up, 2 standby up");
      (await readingOn(two, pgpool)).destroy();

      addresses = [hosts[0], hosts[2]];
      await pgpool.logged(/node 1 is drained/);
      await eventually(
        () => nodesOf(pgpool),
        (nodes) => nodes.includes("1 standby down"),
      );
      // The transaction that began there ends as it would have, and until then the server is waited for.
      expect(pgpool.log()).not.toMatch(/shutdown host 127\.0\.7\.2/);
      await client.rows("CREATE TABLE begun (a int)");
      await client.rows("COMMIT");
      await untilNodes(pgpool, "0 primary up, 2 standby up");
      expect(await client.rows(portSql)).not.toEqual([{ port: `${one.port}` }]);
      client.destroy();

      await two.promote();
      await primary.kill();
      await untilNodes(pgpool, "0 standby down, 2 primary up");
      await pgpool.sql("CREATE TABLE written (a int)");
    } catch (error) {
      throw new Error(`${error}\n${tail(pgpool.log(), 60)}`, { cause: error });
    }
  },
  60_000,
);

pgTest("during a pause, another name moves the cluster", async () => {
  await using scope = new Scope();
  const [blue, green] = await Promise.all([Postgres.create(scope), Postgres.create(scope)]);
  const port = await freePort();
  const servers = [blue, await green.createStandby(), green];
  for (const [i, server] of servers.entries()) await lead(scope, `127.0.7.${i + 1}`, port, server);
  const blueNames = await dnsServer(() => ["127.0.7.1"]);
  const greenNames = await dnsServer(() => ["127.0.7.2", "127.0.7.3"]);
  for (const names of [blueNames, greenNames]) scope.defer(() => names.close());
  const pgpool = await Pgpool.create(scope, {
    backends: [],
    config: {
      ...{ cluster_source: "dns", dns_name: "blue.test", dns_server: blueNames.address },
      ...{ dns_port: port, pool_mode: "transaction", admin_users: superuser },
    },
    hba: ["host all all all trust"],
  });
  await pgpool.untilServing();
  const login = async (database: string) => {
    const client = await RawClient.login(pgpool.tcp, { user: superuser, database });
    scope.defer(() => client.destroy());
    return client;
  };
  const [client, operator] = [await login("test"), await login("pgpool")];

  await operator.rows("PAUSE");
  pgpool.writeFiles({ dns_name: "green.test", dns_server: greenNames.address });
  await operator.rows("RELOAD");
  await operator.rows("RESUME");
  await client.rows("CREATE TABLE moved ()");
  expect(await green.value("SELECT to_regclass('moved')")).toBe("moved");
  await eventually(() =>
    readFileSync(join(pgpool.dir, "pgpool_members"), "utf8").includes("green.test"),
  );
  expect(await nodesOf(pgpool)).toBe("0 standby up, 1 primary up");
});
