/**
 * The primary is never reported as a standby. A promoted server reports the change only with its
 * next response, and libpq refuses a connection by `in_hot_standby` when `target_session_attrs`
 * asks for a primary.
 */
import { expect, test } from "bun:test";
import { primaryOf, withTestCluster } from "../harness/failover_fixture.ts";
import {
  cString,
  eventually,
  everyPostgres,
  frame,
  type Pgpool,
  RawClient,
  Scope,
  superuser,
} from "../harness/harness.ts";

const login = { user: superuser, database: "test" };
/** In PostgreSQL 15 a promotion looks like a change of roles, after which pgpool opens new connections anyway. */
const install = (await everyPostgres()).at(-1);

async function greeted(pgpool: Pgpool): Promise<string | undefined> {
  const client = await RawClient.connect(pgpool.tcp);
  const { parameters } = await client.login({ ...login, parameters: { application_name: "shop" } });
  await client.terminate();
  return parameters.get("in_hot_standby");
}

for (const [pool_mode, promoted] of [
  ["session", 2],
  ["transaction", 1],
] as const)
  test(`${pool_mode}: logins see a promotion that follows a time without a primary`, () =>
    withTestCluster(
      promoted,
      { pool_mode, search_primary_node_timeout: 1 },
      async ({ pgpool, nodes }) => {
        await nodes[0]?.stop();
        await pgpool.logged(/failover: set new primary node: -1/, 30_000);
        expect(await greeted(pgpool)).toBe("on");
        await nodes[promoted]?.promote();
        await eventually(
          () => primaryOf(pgpool),
          (node) => node === promoted,
        );
        expect(await greeted(pgpool)).toBe("off");
      },
      { install },
    ));

test("a session that keeps its connection to a promoted standby does not see it as a standby", () =>
  withTestCluster(
    1,
    { failover_method: "promote", recovery_user: superuser },
    ({ pgpool, nodes }) =>
      RawClient.session(pgpool.tcp, login, async (client) => {
        await nodes[0]?.stop();
        await pgpool.logged(/failover: set new primary node: 1/, 30_000);
        client.send(frame("Q", cString("SELECT 1")));
        const reports = (await client.until("Z")).filter(({ type }) => type === "S");
        expect(reports.map(({ body }) => body.toString())).not.toContain("in_hot_standby\0on\0");
      }),
  ));

test("pooled connections from before a promotion do not report a standby", () =>
  withTestCluster(
    1,
    { pool_mode: "transaction", backend_weight0: 0 },
    async ({ pgpool, nodes }) => {
      await using own = new Scope();
      // Several, since a catalog check may use one of the connections first.
      const clients = await Promise.all([1, 2, 3].map(() => RawClient.login(pgpool.tcp, login)));
      for (const client of clients) own.defer(() => client.destroy());
      const read = "SELECT current_setting('port'), pg_sleep(0.05)";
      for (const _ of [1, 2, 3]) await Promise.all(clients.map((client) => client.rows(read)));
      await nodes[0]?.stop();
      await pgpool.logged(/Starting degeneration/, 30_000);
      await nodes[1]?.promote();
      await pgpool.logged(/failover: set new primary node: 1/, 30_000);
      for (const client of clients) client.send(frame("Q", cString("SELECT 1")));
      for (const client of clients) {
        const reports = (await client.until("Z")).filter(({ type }) => type === "S");
        expect(reports.map(({ body }) => body.toString())).not.toContain("in_hot_standby\0on\0");
      }
    },
  ));
