/** Which statements reach no stored code, so that an eviction may repeat them. */
import { expect, test } from "bun:test";
import { isRepeatable } from "../../../proxy/catalog/repeatable_statements.ts";
import { loadUncached } from "../../core/sql/uncached.ts";
import { scanThrough } from "../harness/code_scan.ts";
import { Postgres, RawClient, Scope } from "../harness/harness.ts";

const schema = `
  CREATE EXTENSION citext; CREATE EXTENSION dblink; CREATE EXTENSION postgres_fdw;
  CREATE FUNCTION noisy(int) RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RAISE NOTICE ''x''; RETURN 1; END';
  CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
  CREATE TABLE plain (id serial PRIMARY KEY, at timestamptz DEFAULT now(), mail citext, CHECK (id > 0));
  CREATE VIEW plain_view AS SELECT id, lower(mail), now() FROM plain;
  CREATE TABLE tenants (id int); ALTER TABLE tenants ENABLE ROW LEVEL SECURITY;
  CREATE POLICY own ON tenants USING (id::text = current_setting('app.tenant'));
  CREATE TABLE parent (id int PRIMARY KEY);
  CREATE TABLE triggered (id int REFERENCES parent ON DELETE CASCADE);
  CREATE TRIGGER fire BEFORE INSERT OR DELETE ON triggered FOR EACH ROW EXECUTE FUNCTION fire();
  CREATE VIEW triggered_view AS TABLE triggered;
  CREATE TABLE partitioned (id int) PARTITION BY RANGE (id);
  CREATE TABLE part PARTITION OF partitioned DEFAULT;
  CREATE TRIGGER fire BEFORE INSERT ON part FOR EACH ROW EXECUTE FUNCTION fire();
  CREATE TABLE ruled (id int); CREATE RULE ruled AS ON INSERT TO ruled DO ALSO NOTIFY ruled;
  CREATE TABLE defaulted (id int DEFAULT noisy(1));
  CREATE TABLE checked (id int CHECK (noisy(id) > 0));
  CREATE TABLE guarded (id int); ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
  CREATE POLICY own ON guarded USING (id = noisy(id));
  CREATE VIEW calling AS SELECT noisy(1); CREATE VIEW nested AS TABLE calling;
  CREATE VIEW signaling AS SELECT pg_cancel_backend(id) FROM plain;
  CREATE VIEW remote AS SELECT * FROM dblink('', '') AS t (id int);
  CREATE OPERATOR @@@ (RIGHTARG = int, FUNCTION = noisy);
  CREATE DOMAIN audited AS int CHECK (noisy(VALUE) > 0); CREATE TABLE typed (id audited);
  CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw; CREATE FOREIGN TABLE abroad (id int) SERVER other`;

const repeatable = [
  "INSERT INTO plain (mail) VALUES ('a')",
  "UPDATE plain SET id = hashtext(mail) WHERE mail = 'a'",
  "SELECT count(*), random() FROM plain_view",
  "SELECT * FROM tenants, triggered, defaulted FOR UPDATE",
  "SELECT pg_advisory_xact_lock(1), set_config('app.tenant', '1', true)",
];

const others = [
  ...["triggered", "triggered_view", "partitioned", "ruled", "defaulted", "checked", "typed"].map(
    (table) => `INSERT INTO ${table} DEFAULT VALUES`,
  ),
  ...["guarded", "calling", "nested", "signaling", "remote", "abroad"].map(
    (each) => `TABLE ${each}`,
  ),
  ...["noisy(id)", "@@@ id", "id::audited", "unknown(id)", "pg_terminate_backend(id)"].map(
    (expression) => `SELECT ${expression} FROM plain`,
  ),
  "DELETE FROM parent",
  "UPDATE guarded SET id = 1",
  "UPDATE plain SET id = noisy(id)",
  "UPDATE plain SET mail = dblink_exec('', '')",
  "WITH added AS (INSERT INTO triggered VALUES (1)) TABLE plain",
];

test("a statement is repeatable unless it reaches stored code", async () => {
  await using scope = new Scope();
  const server = await Postgres.create(scope);
  await server.sql(schema);
  const model = await RawClient.session(
    server,
    { user: "postgres", database: "test" },
    scanThrough,
  );
  const { analysis } = await loadUncached();
  const found = [...repeatable, ...others].filter((sql) => isRepeatable(model, analysis(sql)));
  expect(found).toEqual(repeatable);
}, 120_000);
