/** Code changes the role or the user of a session in ways that pgpool cannot read back, or cannot undo. */
import { expect, test } from "bun:test";
import { withTestCluster } from "../harness/failover_fixture.ts";
import {
  eventually,
  type Pgpool,
  type Postgres,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const setUserTest = await testNeeding("dist/pgpool", "postgresql-15-set-user");

const ann = { user: "ann", database: "test" };
const who = "SELECT current_setting('port') AS port, session_user AS user, current_user AS role";
const onPrimary = `${who}, txid_current()`;

async function prepare(nodes: readonly Postgres[], sql: string) {
  const [primary, standby] = nodes as [Postgres, Postgres];
  await primary.sql(`CREATE ROLE ann LOGIN; CREATE ROLE bob LOGIN; ${sql}`);
  await standby.catchUpWith(primary);
  return { primary: String(primary.port), standby: String(standby.port) };
}

const bondsOf = async (pgpool: Pgpool) =>
  (await pgpool.show("pool_clients")).map(({ keeps_connection_for: reason }) => reason).join("");

test("a client is pinned while its role cannot read its settings", () =>
  withTestCluster(
    1,
    { pool_mode: "transaction", backend_weight0: 0 },
    async ({ pgpool, nodes }) => {
      const { primary, standby } = await prepare(
        nodes,
        `GRANT bob TO ann; REVOKE SELECT ON pg_settings FROM public; GRANT SELECT ON pg_settings TO ann;
       CREATE FUNCTION enter() RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE chr(83) || 'ET ROLE bob'; END$$`,
      );
      const client = await pgpool.loginAllNodes(ann);
      await client.rows("SELECT enter()");
      expect(await client.rows(onPrimary)).toMatchObject([{ role: "bob" }]);
      expect(await client.rows(who)).toMatchObject([{ port: primary, role: "bob" }]);
      expect(await bondsOf(pgpool)).toBe("settings that cannot be read");
      await client.rows("SET work_mem = '5MB'");
      await client.rows("RESET ROLE");
      await eventually(
        () => client.rows(who),
        (rows) => rows.some(({ port }) => port === standby),
      );
      expect(await client.rows(`${who}, current_setting('work_mem') AS mem`)).toEqual([
        { port: standby, user: "ann", role: "ann", mem: "5MB" },
      ]);
      expect(await bondsOf(pgpool)).toBe("");
      await client.terminate();
    },
  ));

test("a client is pinned while it has a setting that only a function can set", () =>
  withTestCluster(
    1,
    { pool_mode: "transaction", backend_weight0: 0 },
    async ({ pgpool, nodes }) => {
      await prepare(
        nodes,
        `CREATE FUNCTION load_as(text) RETURNS text SECURITY DEFINER LANGUAGE sql
       AS $$SELECT set_config('session_replication_role', $1, false)$$`,
      );
      const [client, other] = [await pgpool.loginAllNodes(ann), await pgpool.loginAllNodes(ann)];
      const read = "SELECT current_setting('session_replication_role') AS is, txid_current()";
      for (const end of ["SELECT load_as('origin')", "RESET ALL"]) {
        await client.rows("SELECT load_as('replica')");
        expect(await other.rows(read)).toMatchObject([{ is: "origin" }]);
        expect(await client.rows(read)).toMatchObject([{ is: "replica" }]);
        expect(await bondsOf(pgpool)).toBe("privileged setting");
        await client.rows(end);
        expect(await client.rows(read)).toMatchObject([{ is: "origin" }]);
        expect(await bondsOf(pgpool)).toBe("");
      }
      for (const each of [client, other]) await each.terminate();
    },
  ));

for (const pool_mode of ["session", "transaction"]) {
  const config = { pool_mode, backend_weight0: 0, default_pool_size: 1, num_init_children: 1 };
  setUserTest(`the set_user extension affects only one client in ${pool_mode} mode`, () =>
    withTestCluster(1, config, async ({ pgpool, nodes }) => {
      await prepare(
        nodes,
        "CREATE EXTENSION set_user; GRANT EXECUTE ON FUNCTION set_user(text), set_session_auth TO ann",
      );
      const client = await pgpool.loginAllNodes(ann);
      await client.rows("SELECT set_user('bob')");
      for (const read of [who, onPrimary, who])
        expect(await client.rows(read)).toMatchObject([{ user: "ann", role: "bob" }]);
      await client.rows("SELECT reset_user()");
      expect(await client.rows(onPrimary)).toMatchObject([{ user: "ann", role: "ann" }]);

      await client.rows("SELECT set_session_auth('bob')");
      await client.terminate();
      const next = await pgpool.loginAllNodes(ann);
      expect(await next.rows(onPrimary)).toMatchObject([{ user: "ann", role: "ann" }]);
      await next.terminate();
    }),
  );
}

test("a connection is not pooled if reset_query_list leaves it with another user", () =>
  withTestCluster(
    1,
    { reset_query_list: "ABORT", num_init_children: 1 },
    async ({ pgpool, nodes }) => {
      await prepare(nodes, "");
      for (const _client of ["first", "next"]) {
        const client = await pgpool.loginAllNodes({ ...ann, user: superuser });
        expect(await client.rows(onPrimary)).toMatchObject([{ user: superuser }]);
        await client.rows("SET SESSION AUTHORIZATION bob");
        await client.terminate();
      }
    },
  ));
