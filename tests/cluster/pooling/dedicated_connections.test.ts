/** Session mode in a shared pool: statement names and deferred inspection. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import type { Config } from "../harness/failover_fixture.ts";
import {
  bind,
  execute,
  gatherResult,
  Pgpool,
  Postgres,
  parse,
  pcpAdmin,
  RawClient,
  Scope,
  sync,
} from "../harness/harness.ts";

const SCHEMA = `CREATE USER app;
  CREATE FUNCTION run(command text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE command; END';
  CREATE FUNCTION tune() RETURNS void LANGUAGE plpgsql AS $$BEGIN SET work_mem = '7MB'; END$$;
  CREATE FUNCTION one() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
  CREATE FUNCTION on_insert() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM tune(); RETURN NULL; END';
  CREATE TABLE events (id int);
  CREATE TRIGGER tune AFTER INSERT ON events EXECUTE FUNCTION on_insert();
  GRANT ALL ON events TO app`;
const INSERT = "INSERT INTO events VALUES (1)";
const STATE = "SELECT current_setting('port') AS port, current_setting('work_mem') AS work_mem";
const NAMES =
  "SELECT name FROM pg_prepared_statements WHERE name !~ '^pgpool_(probe|access)' ORDER BY name";

const servers = new Scope();
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(servers);
  await primary.sql(`${SCHEMA}; ALTER ROLE app SET log_statement = 'all'`);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => servers.close());

/** Reads go to the last server. */
async function start(scope: Scope, nodes: readonly Postgres[], config: Config = {}) {
  const pgpool = await Pgpool.create(scope, {
    backends: nodes.map(({ host, port }, id) => ({
      host,
      port,
      weight: id === nodes.length - 1 ? 1 : 0,
    })),
    config: { max_server_connections: 10, max_prepared_statements: 2, ...config },
    pcpUsers: [pcpAdmin],
  });
  await pgpool.untilServing();
  async function connect(...statements: string[]) {
    const client = await RawClient.login(pgpool.tcp, { user: "app", database: "test" }, 60_000);
    scope.defer(() => client.destroy());
    for (const sql of statements) await client.rows(sql);
    return client;
  }
  return { pgpool, connect };
}

async function request(client: RawClient, ...messages: Parameters<RawClient["send"]>) {
  client.send(...messages, sync);
  expect(gatherResult(await client.until("Z")).errors).toEqual([]);
}

/** The number of statements that the primary logs for these requests. */
async function serverStatements(client: RawClient, statements: readonly string[]) {
  const from = primary.log().length;
  for (const sql of statements) await client.rows(sql);
  return primary
    .log()
    .slice(from)
    .match(/LOG: {2}(statement|execute)/g)?.length;
}

const tunedOn = ({ port }: Postgres) => [{ port: String(port), work_mem: "7MB" }];

test("the server sees only the client's statements and names, and the next client none", async () => {
  await using scope = new Scope();
  const { connect } = await start(scope, [primary], {
    max_server_connections: 1,
    load_balance_mode: false,
  });
  const client = await connect("SELECT 1");
  const calls = ["SELECT run('SELECT 1')", INSERT, "BEGIN", "SELECT tune()", "COMMIT"];
  expect(await serverStatements(client, [...calls, ...calls, ...calls])).toBe(15);
  const names = ["a", "b", "c"];
  for (const name of names) await request(client, parse(name, `SELECT '${name}'`));
  for (const name of [...names, ...names, ...names]) await request(client, bind(name), execute());
  expect(await client.rows(NAMES)).toEqual(names.map((name) => ({ name })));
  await client.terminate();

  const next = await connect();
  expect(await next.rows(NAMES)).toEqual([]);
  expect(await next.rows("SHOW work_mem")).toEqual([{ work_mem: "4MB" }]);
});

test("standby reads see a trigger's setting, which is not inspected before them", async () => {
  await using scope = new Scope();
  const { connect } = await start(scope, [primary, standby]);
  const reader = await connect(STATE, STATE, INSERT);
  expect(await reader.rows(STATE)).toEqual(tunedOn(standby));

  const writer = await connect(INSERT);
  expect(await serverStatements(writer, [INSERT, INSERT, INSERT])).toBe(3);
  expect(await writer.rows(STATE)).toEqual(tunedOn(primary));
  expect(await writer.rows(STATE)).toEqual(tunedOn(standby));
  await request(writer, parse("insert", INSERT));
  await writer.rows("SELECT run('EXECUTE insert')");

  const preparing = await connect(`PREPARE state AS ${STATE}`, INSERT);
  expect(await preparing.rows("EXECUTE state")).toMatchObject([{ work_mem: "7MB" }]);
});

test("an address change inspects the connection first", async () => {
  await using scope = new Scope();
  const { pgpool, connect } = await start(scope, [primary], { backend_clustering_mode: "raw" });
  const client = await connect(INSERT);
  const pinned = await connect("SELECT run('CREATE TEMP TABLE scratch ()')");
  pgpool.reload({ backend_port0: standby.port });
  await pgpool.logged(/The session is pinned/);
  await expect(pinned.rows("SELECT 1")).rejects.toThrow();
  expect(await client.rows(STATE)).toEqual(tunedOn(standby));
});

test("a drain inspects the connection first", async () => {
  await using scope = new Scope();
  const { pgpool, connect } = await start(scope, [primary, standby], {
    backend_flag0: "ALLOW_TO_FAILOVER",
    search_primary_node_timeout: 1,
  });
  const clients = [await connect(INSERT), await connect(INSERT, "SET search_path = public")];
  await connect("SET search_path = public");
  expect(await pgpool.pcp(["detach-node", "-g", "-n", "0"])).toMatchObject({ code: 0 });
  for (const client of clients) expect(await client.rows(STATE)).toEqual(tunedOn(standby));
});

test("a restart terminates only the clients whose functions changed a setting", async () => {
  await using scope = new Scope();
  const { connect } = await start(scope, [primary]);
  const tuned = await connect("SELECT tune()");
  const client = await connect("SELECT one()", "SET search_path = public", "SELECT one()");
  await request(client, parse("kept", "SELECT 1"));
  for (let i = 0; i < 3; i++) await request(client, bind("kept"), execute());
  await primary.stop();
  await primary.start();
  await request(client, bind("kept"), execute());
  expect(await client.rows("SHOW search_path")).toEqual([{ search_path: "public" }]);
  await expect(tuned.rows(STATE)).rejects.toThrow("settings of this session were lost");
});
