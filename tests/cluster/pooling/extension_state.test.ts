/** State in an extension's memory pins its client from the first call on. Other C functions do not. */
import { expect } from "bun:test";
import { RawClient, testNeeding } from "../harness/harness.ts";
import { oneConnection } from "../harness/one_connection.ts";

const test = await testNeeding("postgresql-15-orafce", "postgresql-15-hypopg");
const servers = oneConnection({ default_pool_size: 2 });

const schema = `CREATE EXTENSION orafce; CREATE EXTENSION hypopg; CREATE EXTENSION "uuid-ossp";
  CREATE TABLE t (id int); CREATE FUNCTION register(int) RETURNS int RETURN 1;
  CREATE PROCEDURE debug_on() LANGUAGE plpgsql AS $$BEGIN PERFORM dbms_output.enable(); END$$;
  CREATE FUNCTION work() RETURNS void LANGUAGE plpgsql AS $$BEGIN PERFORM dbms_output.put_line('secret'); END$$;
  CREATE FUNCTION remember(bool) RETURNS void LANGUAGE c AS 'orafce', 'dbms_output_serveroutput';
  CREATE FUNCTION new_id() RETURNS uuid LANGUAGE c AS 'uuid-ossp', 'uuid_generate_v4'`;

let databases = 0;

async function withClients(body: (client: RawClient, other: RawClient) => Promise<void>) {
  const { primary, pgpool } = servers;
  const login = { user: "postgres", database: `db${++databases}` };
  await primary.sql(`CREATE DATABASE ${login.database}`);
  const server = { host: "127.0.0.1", port: primary.port };
  await RawClient.session(server, login, (client) => client.rows(schema));
  await RawClient.session(pgpool.tcp, login, (client) =>
    RawClient.session(pgpool.tcp, login, (other) => body(client, other)),
  );
}

async function pinsOf(client: RawClient) {
  await client.rows("SELECT 1"); // follows the inspection
  const clients = await client.rows("SHOW pool_clients");
  return clients.flatMap(({ keeps_connection_for: reason }) => reason || []);
}

const output = "SELECT line AS found FROM dbms_output.get_line()";

for (const [statement, read, found] of [
  ["SELECT dbms_output.enable(), work()", output, "secret"],
  ["CALL debug_on(); SELECT work()", output, "secret"],
  [
    "SELECT hypopg_create_index('CREATE INDEX ON t (id)')",
    "SELECT max(1) AS found FROM hypopg()",
    "1",
  ],
] as const)
  test(`only its client sees the state of ${statement}`, () =>
    withClients(async (client, other) => {
      await client.rows(statement);
      expect(await pinsOf(client)).toEqual([
        expect.stringContaining("extension state in function"),
      ]);
      expect(await other.rows(read)).toEqual([{ found: null }]);
      expect(await client.rows(read)).toEqual([{ found }]);
    }));

test("an unknown C function pins only if it has no result", () =>
  withClients(async (client) => {
    await client.rows(
      "SELECT new_id(), work(), register(1), dbms_random.value(), uuid_generate_v4()",
    );
    expect(await pinsOf(client)).toEqual([]);
    await client.rows("SELECT remember(true)");
    expect(await pinsOf(client)).toEqual(["extension state in function public.remember"]);
  }));
