/** A primary and a standby for all tests of a file. Each test has a pgpool and a user of its own, whose password is `old`. */
import { afterAll, beforeAll } from "bun:test";
import { type Config, withDiagnostics } from "./failover_fixture.ts";
import { eventually, Pgpool, Postgres, pcpAdmin, RawClient, Scope, superuser } from "./harness.ts";

const hba = [
  "local all all trust",
  `host all ${superuser} 127.0.0.1/32 trust`,
  "host all all 127.0.0.1/32 scram-sha-256",
];

export function maintenanceFixture() {
  const scope = new Scope();
  let [primary, standby]: Postgres[] = [];
  let users = 0;
  beforeAll(async () => {
    primary = await Postgres.create(scope, {
      hba: [...hba, "host replication all 127.0.0.1/32 trust"],
    });
    standby = await primary.createStandby();
  }, 300_000);
  afterAll(() => scope.close());

  async function start(own: Scope, config: Config, clients: RawClient[]) {
    if (primary === undefined || standby === undefined) throw new Error("no servers");
    const user = `user${++users}`;
    await primary.createRole(user, "old");
    await primary.sql(`CREATE TABLE ${user} (n int); ALTER TABLE ${user} OWNER TO ${user}`);
    await standby.catchUpWith(primary);
    const pgpool = await Pgpool.create(own, {
      backends: "backend_weight0" in config ? [primary, standby] : [primary],
      config: { pool_mode: "transaction", admin_users: superuser, ...config },
      passwd: "auth_user" in config ? [] : [`${user}:TEXTold`],
      hba,
      pcpUsers: [pcpAdmin],
    });
    await pgpool.untilServing();
    const connect = async (login = {}) => {
      const client = await RawClient.login(pgpool.tcp, {
        user,
        database: "test",
        password: "old",
        ...login,
      });
      clients.push(client);
      return client;
    };
    const operator = await connect({ user: superuser, database: "pgbouncer" });
    /** Waits until the user's row of SHOW POOLS has this number. */
    const untilPool = (column: string, count: number) =>
      eventually(
        async () => (await operator.rows("SHOW POOLS")).find(({ user: name }) => name === user),
        (pool) => Number(pool?.[column] ?? 0) === count,
      );
    return { primary, standby, pgpool, user, connect, operator, untilPool };
  }

  /** The standby is used when `config` has a weight for the primary. The user owns a table of its own name. */
  return (config: Config, body: (fixture: Awaited<ReturnType<typeof start>>) => Promise<void>) =>
    async () => {
      await using own = new Scope();
      const clients: RawClient[] = [];
      try {
        const fixture = await start(own, config, clients);
        await withDiagnostics([fixture.pgpool], () => body(fixture));
      } finally {
        for (const client of clients) client.destroy();
      }
    };
}
