/** The stored code of the workloads. Each schema is added to its own copy of the pgbench database. */

const plpgsql = (head: string, body: string) =>
  `CREATE FUNCTION ${head} LANGUAGE plpgsql AS $$BEGIN ${body} END$$;`;

const shop = `
  CREATE TABLE tenants (id int PRIMARY KEY);
  INSERT INTO tenants SELECT generate_series(1, 50);
  CREATE TABLE items (id int PRIMARY KEY, tenant int, price int, name text);
  INSERT INTO items SELECT n, n % 50 + 1, 0, md5(n::text) FROM generate_series(1, 50000) n;
  CREATE TABLE orders (
    id bigserial PRIMARY KEY, tenant int REFERENCES tenants, item int REFERENCES items);`;

export const schemas = {
  /** An audit and a partitioning trigger that use dynamic SQL. */
  triggers: `
    CREATE TABLE prices AS SELECT aid AS id, 0 AS price FROM pgbench_accounts WHERE aid <= 10000;
    ALTER TABLE prices ADD PRIMARY KEY (id);
    CREATE TABLE prices_history (LIKE prices);
    ${plpgsql(
      "audit() RETURNS trigger",
      `EXECUTE format('INSERT INTO %I SELECT ($1).*', TG_TABLE_NAME || '_history') USING OLD;
       RETURN NEW;`,
    )}
    CREATE TRIGGER audit AFTER UPDATE ON prices FOR EACH ROW EXECUTE FUNCTION audit();
    CREATE TABLE events (id int);
    CREATE TABLE events_0 () INHERITS (events);
    CREATE TABLE events_1 () INHERITS (events);
    ${plpgsql(
      "route_event() RETURNS trigger",
      "EXECUTE 'INSERT INTO events_' || NEW.id % 2 || ' SELECT ($1).*' USING NEW; RETURN NULL;",
    )}
    CREATE TRIGGER route BEFORE INSERT ON events FOR EACH ROW EXECUTE FUNCTION route_event();`,
  shop,
  search: `${shop}
    ${plpgsql(
      "find(field text, value int) RETURNS SETOF items STABLE",
      "RETURN QUERY EXECUTE format('SELECT * FROM items WHERE %I = $1', field) USING value;",
    )}`,
  filter: `${shop}
    ${plpgsql(
      "find(condition text, value int) RETURNS SETOF items STABLE",
      "RETURN QUERY EXECUTE 'SELECT * FROM items WHERE ' || condition USING value;",
    )}`,
  moddatetime: `${shop}
    CREATE EXTENSION moddatetime;
    ALTER TABLE items ADD changed timestamp;
    CREATE TRIGGER touch BEFORE UPDATE ON items FOR EACH ROW EXECUTE FUNCTION moddatetime(changed);`,
  uuid: `${shop}
    CREATE EXTENSION "uuid-ossp";
    ALTER TABLE orders ADD key uuid DEFAULT uuid_generate_v4();`,
  /** Row security by a setting. The unrelated IMMUTABLE function must not cause plan discards. */
  policy: `${shop}
    CREATE FUNCTION slug(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)';
    CREATE FUNCTION tenant() RETURNS int STABLE LANGUAGE sql
      AS $$SELECT current_setting('app.tenant', true)::int$$;
    ALTER TABLE items ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON items USING (tenant = tenant());`,
} as const;

export type SchemaName = keyof typeof schemas;

/** Runs the workloads that have a schema. A superuser would bypass row security. */
export const APP_USER = "app";

export const createSchema = (name: SchemaName): string => `${schemas[name]}
  GRANT ALL ON ALL TABLES IN SCHEMA public TO ${APP_USER};
  GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO ${APP_USER};
  ANALYZE`;
