/** DDL that bypasses a pgpool, and how a client sees whether that pgpool has noticed it. */
import {
  defaultChecks,
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  type Scope,
} from "../harness/harness.ts";

export const login = { user: "postgres", database: "test" };

/** `?` in SQL stands for a number that is unique to a run. */
type Query = (sql: string) => Promise<unknown>;

type Case = {
  readonly schema: string;
  readonly ddl: string;
  /** False before the DDL. It must cause no error on a server, which would reveal the DDL. */
  isNoticed(client: Query, servers: { other: Query; primaryPort: string }): Promise<boolean>;
};

const port = "current_setting('port')";
const tenant = "SELECT current_setting('app.tenant?', true)";
const enter = (body: string) =>
  `CREATE OR REPLACE FUNCTION enter?(id text) RETURNS text STABLE LANGUAGE plpgsql AS $$BEGIN RETURN ${body}; END$$`;
let lastId = 0;

export const cases: Readonly<Record<string, Case>> = {
  "a function that now sets a tenant": {
    schema: enter("id"),
    ddl: enter("set_config('app.tenant?', id, false)"),
    async isNoticed(client, { other }) {
      const id = `tenant ${++lastId}`;
      await client(`SELECT enter?('${id}')`);
      // A write uses the primary.
      const own = await client(`WITH w AS (DELETE FROM empty) ${tenant}`);
      return own === id && (await other(tenant)) !== id;
    },
  },
  "a view that now takes an advisory lock": {
    schema: `CREATE VIEW v? AS SELECT ${port} AS port, true AS locked`,
    ddl: `CREATE OR REPLACE VIEW v? AS SELECT ${port} AS port, pg_try_advisory_xact_lock(?) AS locked`,
    isNoticed: async (client, { primaryPort }) =>
      (await client("SELECT port FROM v?")) === primaryPort,
  },
  "a table that is now unlogged": {
    schema: "CREATE TABLE u? ()",
    ddl: "ALTER TABLE u? SET UNLOGGED",
    // The planner removes the subquery, so a standby does not reject it.
    isNoticed: async (client, { primaryPort }) =>
      (await client(`WITH unused AS (TABLE u?) SELECT ${port}`)) === primaryPort,
  },
  "a new trigger that writes a cached table": {
    schema: `CREATE TABLE items? (id int); CREATE TABLE audit? AS SELECT 0 AS id;
      CREATE FUNCTION audit?() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN UPDATE audit? SET id = NEW.id; RETURN NULL; END$$`,
    ddl: "CREATE TRIGGER t AFTER INSERT ON items? FOR EACH ROW EXECUTE FUNCTION audit?()",
    async isNoticed(client) {
      const id = String(++lastId);
      await client(`INSERT INTO items? VALUES (${id})`);
      return (await client("SELECT id FROM audit?")) === id;
    },
  },
};

export const modes = ["transaction", "session"] as const;

export class Site {
  readonly primary: Postgres;
  readonly standby: Postgres;
  /** By mode and whether the query cache is on. */
  readonly #pgpools = new Map<string, Pgpool>();
  #runCount = 0;

  private constructor(primary: Postgres, standby: Postgres) {
    this.primary = primary;
    this.standby = standby;
  }

  static async create(scope: Scope): Promise<Site> {
    const settings = { log_statement: "all" };
    const primary = await Postgres.create(scope, { settings });
    await primary.sql("CREATE TABLE empty ()");
    const site = new Site(primary, await primary.createStandby());
    const add = async (
      key: string,
      backends: Postgres[],
      more: Record<string, string | number>,
    ) => {
      const pgpool = await Pgpool.create(scope, {
        backends,
        config: { ...defaultChecks, ...more },
      });
      await pgpool.untilServing();
      site.#pgpools.set(key, pgpool);
    };
    for (const pool_mode of modes) {
      const balanced = { load_balance_mode: "on", backend_weight0: 0 };
      await add(`${pool_mode} false`, [primary, site.standby], { pool_mode, ...balanced });
      await add(`${pool_mode} true`, [primary], { pool_mode, memory_cache_enabled: "on" });
    }
    await add("second", [primary], { pool_mode: "transaction" });
    return site;
  }

  async #untilReplayed(): Promise<void> {
    const position = await this.primary.value("SELECT pg_current_wal_lsn()");
    const sql = `SELECT pg_last_wal_replay_lsn() >= '${position}'`;
    await eventually(async () => (await this.standby.value(sql)) === "t");
  }

  /** Creates the objects of a case, and two clients. */
  async begin(mode: string, name: string) {
    const { schema, ddl, isNoticed } = cases[name] as Case;
    const number = String(++this.#runCount);
    const own = (sql: string) => sql.replaceAll("?", number);
    const pgpool = this.#pgpools.get(`${mode} ${name.includes("cached")}`) as Pgpool;
    const clients = [
      await RawClient.login(pgpool.tcp, login),
      await RawClient.login(pgpool.tcp, login),
    ];
    const [client, other] = clients.map(
      (each) => async (sql: string) => Object.values((await each.rows(own(sql)))[0] ?? {})[0],
    ) as [Query, Query];
    await this.primary.sql(own(schema));
    await this.#untilReplayed();
    const servers = { other, primaryPort: String(this.primary.port) };
    return {
      isNoticed: () => isNoticed(client, servers),
      migrate: async (where: "server" | "second pgpool") => {
        const second = (this.#pgpools.get("second") as Pgpool).tcp;
        if (where === "server") await this.primary.sql(own(ddl));
        else await RawClient.session(second, login, (each) => each.rows(own(ddl)));
        await this.#untilReplayed();
      },
      end: () => Promise.all(clients.map((each) => each.terminate())),
    };
  }
}
