/** The schema and statements of plan_check.test.ts. */

export const schema = [
  `CREATE ROLE app LOGIN;
  GRANT ALL ON SCHEMA public TO app;
  CREATE SCHEMA shadow AUTHORIZATION app;
  CREATE SCHEMA private;
  CREATE TABLE private.keys (id int PRIMARY KEY);
  CREATE VIEW visible_keys AS SELECT * FROM private.keys;
  GRANT SELECT ON visible_keys TO app;
  CREATE FOREIGN DATA WRAPPER nowhere;
  CREATE SERVER nowhere FOREIGN DATA WRAPPER nowhere;
  CREATE FOREIGN TABLE remote (id int) SERVER nowhere;

  SET ROLE app;
  CREATE TABLE shadow.pg_class ();
  CREATE TABLE shadow.pg_stats ();
  CREATE TABLE tenants AS SELECT n AS id, md5(n::text) AS name FROM generate_series(1, 50) n;
  CREATE TABLE users AS
    SELECT n AS id, n % 50 + 1 AS tenant, md5(n::text)::varchar(40) AS email, n::text AS login,
      CASE WHEN n % 100 = 0 THEN n END AS inviter, NULL::int AS unused
    FROM generate_series(1, 10000) n;
  CREATE TABLE orders AS
    SELECT n AS id, n % 10000 + 1 AS owner, 0 AS total, now() + n * interval '1s' AS created
    FROM generate_series(1, 50000) n;
  CREATE TABLE members AS SELECT n % 3 AS team, n AS member FROM generate_series(1, 10000) n;
  CREATE TABLE events AS
    SELECT n AS id, CASE WHEN n <= 3 THEN 99 ELSE n % 5 END AS tenant,
      CASE WHEN n <= 3000 THEN 0 ELSE n END AS actor,
      CASE WHEN n > 29990 THEN 'new' ELSE 'done' END AS state
    FROM generate_series(1, 30000) n;
  CREATE TABLE secured AS SELECT n AS id, n AS owner FROM generate_series(1, 10000) n;
  CREATE TABLE "Accents" ("clé" int PRIMARY KEY, n int);
  ALTER TABLE tenants ADD PRIMARY KEY (id);
  ALTER TABLE users ADD PRIMARY KEY (id), ADD UNIQUE (email);
  ALTER TABLE orders ADD PRIMARY KEY (id);
  ALTER TABLE members ADD PRIMARY KEY (team, member);
  ALTER TABLE events ADD PRIMARY KEY (id);
  ALTER TABLE secured ADD PRIMARY KEY (id), ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
  CREATE POLICY everyone ON secured USING (owner > 0);
  CREATE UNIQUE INDEX ON users (lower(login));
  CREATE INDEX ON users (login text_pattern_ops);
  CREATE INDEX ON users (inviter);
  CREATE INDEX ON users (unused);
  CREATE INDEX ON orders (owner, created);
  CREATE INDEX ON events (tenant);
  CREATE INDEX ON events (actor, id);
  CREATE INDEX ON events (id) WHERE state = 'new';
  CREATE INDEX ON secured (owner);
  CREATE VIEW order_owners AS SELECT o.id, u.email FROM orders o JOIN users u ON u.id = o.owner;
  CREATE VIEW first_orders AS SELECT * FROM orders ORDER BY id LIMIT 20000;
  CREATE VIEW relations AS SELECT oid FROM pg_class;

  CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY HASH (id);
  CREATE TABLE parts0 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 0);
  CREATE TABLE parts1 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 1);
  INSERT INTO parts SELECT n, n FROM generate_series(1, 10000) n;

  CREATE FUNCTION mislabeled() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
  CREATE FUNCTION inlined() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1';
  CREATE FUNCTION counter() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
  CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
  CREATE DOMAIN folded_int AS int DEFAULT mislabeled();
  CREATE DOMAIN days AS interval day;
  CREATE TYPE mood AS ENUM ('good');
  CREATE TABLE notes (id serial PRIMARY KEY, body text, mood mood);
  CREATE TABLE folded (id int PRIMARY KEY, n int DEFAULT mislabeled());
  CREATE TABLE folded_domain (id int, n folded_int);
  CREATE TABLE folded_policy (id int PRIMARY KEY);
  ALTER TABLE folded_policy ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
  CREATE FUNCTION wrapper() RETURNS int STABLE LANGUAGE sql AS 'SELECT mislabeled()';
  CREATE POLICY own ON folded_policy USING (id > wrapper());
  CREATE TABLE inlined_policy (id int PRIMARY KEY);
  ALTER TABLE inlined_policy ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
  CREATE POLICY own ON inlined_policy USING (id > inlined());
  CREATE FUNCTION today() RETURNS date STABLE LANGUAGE sql AS $$SELECT 'today'::date$$;
  CREATE VIEW dated_view AS SELECT id, today() FROM users;
  CREATE FUNCTION estimated() RETURNS int STABLE LANGUAGE plpgsql
    AS $$BEGIN RAISE NOTICE 'planned'; RETURN 1; END$$;
  CREATE VIEW noisy_view AS SELECT * FROM users WHERE tenant = estimated();
  CREATE TABLE documents AS
    SELECT n AS id, CASE WHEN n <= 700 THEN 0 ELSE n / 4 END AS project, 'note ' || n AS body
    FROM generate_series(1, 20000) n;
  ALTER TABLE documents ADD PRIMARY KEY (id);
  CREATE INDEX ON documents (project);
  CREATE INDEX ON documents (length(body));
  CREATE INDEX ON documents USING gin (to_tsvector('simple', body));
  CREATE VIEW folded_view AS SELECT id, mislabeled() FROM users;
  CREATE VIEW nested_view AS SELECT * FROM folded_view;
  CREATE TABLE audited (
    id int PRIMARY KEY DEFAULT counter(), n int CHECK (n > mislabeled()),
    generated int GENERATED ALWAYS AS (n + mislabeled()) STORED);
  CREATE INDEX ON audited ((n + mislabeled()));
  CREATE TRIGGER touch BEFORE UPDATE ON audited FOR EACH ROW EXECUTE FUNCTION touch();
  CREATE TABLE logged (n int, query text DEFAULT current_query());
  CREATE TABLE periods (plain interval day, list interval[], domain days DEFAULT '1', domains days[]);
  CREATE TABLE ruled (n int);
  CREATE RULE copy AS ON INSERT TO ruled DO ALSO INSERT INTO logged VALUES (NEW.n)`,
  // Copies of built-in access methods stand in for those of extensions.
  `CREATE OPERATOR <~> (FUNCTION = point_distance, LEFTARG = point, RIGHTARG = point);
  CREATE OPERATOR shadow.<~> (FUNCTION = point_distance, LEFTARG = point, RIGHTARG = point);
  CREATE ACCESS METHOD nearest TYPE INDEX HANDLER gisthandler;
  CREATE OPERATOR CLASS nearest_ops DEFAULT FOR TYPE point USING nearest AS
    OPERATOR 15 <~> (point, point) FOR ORDER BY float_ops,
    FUNCTION 1 gist_point_consistent(internal, point, smallint, oid, internal),
    FUNCTION 2 gist_box_union(internal, internal),
    FUNCTION 3 gist_point_compress(internal),
    FUNCTION 5 gist_box_penalty(internal, internal, internal),
    FUNCTION 6 gist_box_picksplit(internal, internal),
    FUNCTION 7 gist_box_same(box, box, internal),
    FUNCTION 8 gist_point_distance(internal, point, smallint, oid, internal),
    STORAGE box;
  CREATE ACCESS METHOD sketch TYPE INDEX HANDLER hashhandler;
  CREATE OPERATOR CLASS sketch_ops DEFAULT FOR TYPE int USING sketch AS
    OPERATOR 1 =, FUNCTION 1 hashint4(int);

  SET ROLE app;
  CREATE TABLE places AS
    SELECT n AS id, n / 4 AS tenant, point(n, n) AS location FROM generate_series(1, 5000) n;
  ALTER TABLE places ADD PRIMARY KEY (id);
  CREATE INDEX ON places (tenant);
  CREATE INDEX ON places USING nearest (location);
  CREATE INDEX ON places USING gist (location);
  CREATE TABLE unindexed_places (location point);
  CREATE VIEW distances AS SELECT id, tenant, location <~> point(0, 0) AS distance FROM places;
  CREATE TABLE sketched (id int PRIMARY KEY, n int);
  CREATE INDEX ON sketched USING sketch (n);
  ANALYZE places`,
  "VACUUM ANALYZE tenants, users, orders, members, events, secured, parts, documents",
  `SET ROLE app;
  CREATE TABLE unanalyzed AS SELECT n AS id, n AS owner FROM generate_series(1, 10000) n;
  ALTER TABLE unanalyzed ADD PRIMARY KEY (id);
  CREATE INDEX ON unanalyzed (owner);
  CREATE TABLE shelves (id int PRIMARY KEY, name text);
  CREATE TABLE books (id int PRIMARY KEY, shelf int);
  INSERT INTO shelves VALUES (1, 'a');
  INSERT INTO books VALUES (1, 1)`,
];

/** Statements by their expected outcome. */
export const cases: Readonly<Record<string, readonly string[]>> = {
  approved: [
    "SELECT u.id AS c0, u.email, u.tenant FROM users u WHERE u.id = $1 LIMIT 1",
    "SELECT o.id, o.total FROM orders o WHERE o.owner = $1 ORDER BY o.created DESC LIMIT 20",
    `SELECT o.id, o.total, u.email, t.name FROM orders o JOIN users u ON u.id = o.owner
     LEFT JOIN tenants t ON t.id = u.tenant WHERE o.id = $1`,
    'SELECT "users".* FROM "users" WHERE "users"."id" = $1 LIMIT $2',
    "SELECT * FROM users WHERE email = $1 LIMIT 21",
    "SELECT * FROM users WHERE email = $1::varchar",
    "SELECT * FROM users WHERE lower(login) = lower($1)",
    "SELECT * FROM users WHERE id = $1::bigint AND email LIKE $2",
    "SELECT * FROM users WHERE id = $1 OR email = $2",
    "SELECT * FROM users WHERE id IN ($1, $2, $3)",
    "SELECT * FROM users WHERE id IN (1, 2, 3)",
    "SELECT * FROM users WHERE email IN ($1, $2, $3)",
    "SELECT * FROM users WHERE id = ANY ($1)",
    "SELECT * FROM users WHERE email = ANY ($1::varchar[])",
    "SELECT * FROM users WHERE inviter = $1",
    "SELECT * FROM users u WHERE id = $1 AND EXISTS (SELECT FROM events WHERE actor = u.id)",
    "SELECT * FROM users WHERE id = $1 FOR UPDATE",
    "SELECT * FROM members WHERE team = $1 AND member = $2",
    "SELECT * FROM orders WHERE owner IN ($1, $2) AND total > $3 ORDER BY id",
    "SELECT * FROM users u JOIN orders o ON o.owner = u.id WHERE u.email = $1",
    "SELECT count(*) FROM orders WHERE owner = $1",
    "SELECT count(*) FROM (SELECT 1 FROM orders WHERE owner = $1 LIMIT $2) s",
    "SELECT EXISTS (SELECT FROM users WHERE email = $1)",
    "SELECT (SELECT count(*) FROM orders o WHERE o.owner = u.id) FROM users u WHERE id = $1",
    "SELECT max(id) FROM orders",
    "SELECT * FROM orders WHERE id > $1 ORDER BY id LIMIT 20",
    "SELECT * FROM orders ORDER BY id LIMIT 20 OFFSET 40",
    "SELECT * FROM orders o LEFT JOIN users u ON u.id = o.owner WHERE o.id > $1 ORDER BY o.id LIMIT 5",
    "SELECT * FROM members WHERE (team, member) > ($1, $2) ORDER BY team, member LIMIT 20",
    "SELECT * FROM members WHERE team = $1 ORDER BY member DESC LIMIT 20",
    "SELECT * FROM events WHERE state = 'new' ORDER BY id LIMIT 5",
    "SELECT * FROM order_owners WHERE id = $1",
    "SELECT * FROM visible_keys WHERE id = $1",
    "SELECT * FROM unanalyzed WHERE id = $1",
    "SELECT * FROM folded WHERE id = $1",
    "INSERT INTO notes (body, mood) VALUES ($1, $2), ($3, $4) RETURNING id",
    "INSERT INTO users (id) VALUES ($1) ON CONFLICT (id) DO UPDATE SET login = $2 RETURNING *",
    "INSERT INTO parts VALUES ($1, $2) ON CONFLICT DO NOTHING",
    "UPDATE orders SET total = total + 1 WHERE id = $1",
    "UPDATE folded SET n = $1 WHERE id = $2",
    "DELETE FROM orders WHERE owner = $1",
    "WITH gone AS (DELETE FROM orders WHERE id = $1 RETURNING *) SELECT * FROM gone",
    "SELECT * FROM users WHERE id = $1 AND EXISTS (SELECT FROM tenants WHERE name LIKE $2)",
    "SELECT * FROM tenants WHERE name LIKE $1",
    "SELECT * FROM tenants a JOIN tenants b ON b.id = $1 WHERE a.id = $2",
    "SELECT * FROM books b JOIN shelves s ON s.id = b.shelf WHERE s.name = $1",
    "SELECT * FROM shelves WHERE name = $1",
    "SELECT * FROM places WHERE id = $1",
    "SELECT * FROM places ORDER BY location <-> $1::point LIMIT 5",
    "INSERT INTO sketched VALUES ($1, $2)",
    // These may read many rows, but so would a custom plan.
    "SELECT * FROM orders WHERE id > $1 ORDER BY id LIMIT $2",
    "SELECT * FROM orders ORDER BY id LIMIT 20 OFFSET $1",
    "SELECT * FROM orders ORDER BY id OFFSET 1",
    "SELECT * FROM orders ORDER BY id LIMIT 5000",
    "SELECT * FROM orders WHERE owner = ANY ($1)",
    "SELECT count(*) FROM first_orders",
    "SELECT * FROM users WHERE unused = $1",
    "SELECT (SELECT count(*) FROM events e WHERE e.actor = u.id) FROM users u WHERE id = $1",
    "SELECT * FROM members WHERE team = $1",
    "SELECT * FROM unanalyzed WHERE owner = $1",
    "SELECT * FROM users, generate_series(1, $2) WHERE id = $1",
    "DELETE FROM events WHERE tenant = $1",
  ],
  guarded: [
    "SELECT * FROM secured WHERE id = $1",
    "SELECT * FROM secured WHERE owner = $1",
    "SELECT * FROM inlined_policy WHERE id = $1",
    "INSERT INTO audited (n) VALUES ($1)",
  ],
  plan_not_bounded: [
    "SELECT id FROM documents WHERE project = $1 AND to_tsvector('simple', body) @@ plainto_tsquery('simple', $2)",
    "SELECT * FROM documents WHERE project = $1 ORDER BY id DESC LIMIT $2",
    "SELECT * FROM documents WHERE length(body) = $1",
    "SELECT id FROM events WHERE tenant = $1 ORDER BY id DESC LIMIT 1",
    "SELECT * FROM events WHERE actor = $1",
    "SELECT * FROM events WHERE state = $1 ORDER BY id LIMIT 5",
    "SELECT * FROM events WHERE state = 'new' AND id > $1",
    "SELECT * FROM orders WHERE id BETWEEN $1 AND $2",
    "SELECT * FROM orders ORDER BY total LIMIT 1",
    "SELECT DISTINCT tenant FROM events ORDER BY tenant LIMIT 10",
    "SELECT count(*) OVER () FROM orders WHERE id > $1 ORDER BY id LIMIT 10",
    "SELECT * FROM orders WHERE created = $1 ORDER BY owner, created LIMIT 1",
    "SELECT * FROM orders o JOIN users u ON u.id = o.owner WHERE u.tenant = $1 ORDER BY o.id LIMIT 5",
    "SELECT * FROM users WHERE login LIKE $1",
    "SELECT * FROM users WHERE id = $1::numeric",
    "SELECT * FROM users WHERE id = $1 OR $1 IS NULL",
    "SELECT * FROM users WHERE inviter IS NULL AND tenant = $1",
    "SELECT * FROM members WHERE member = $1",
    "SELECT * FROM parts WHERE id = $1",
  ],
  inexact_index: [
    "SELECT * FROM places ORDER BY location <~> $1 LIMIT 5",
    // The generic plans of the rest use no such index, but another plan could.
    "SELECT * FROM places WHERE tenant = $1 ORDER BY location <~> $2 LIMIT 5",
    "SELECT min(location <~> $2) FROM places WHERE tenant = $1",
    "SELECT id FROM distances WHERE tenant = $1 ORDER BY distance LIMIT 5",
    "SELECT * FROM unindexed_places ORDER BY location <~> $1 LIMIT 5",
    "SELECT * FROM unindexed_places ORDER BY location OPERATOR(shadow.<~>) $1 LIMIT 5",
    "SELECT * FROM sketched WHERE id = $1 AND n = $2",
  ],
  user_type: ["INSERT INTO folded_domain (id) VALUES ($1)"],
  user_function: [
    "INSERT INTO folded (id) VALUES ($1)",
    "UPDATE folded SET n = DEFAULT WHERE id = $1",
    "SELECT * FROM folded_policy WHERE id = $1",
    "SELECT * FROM nested_view WHERE id = $1",
    "SELECT * FROM dated_view WHERE id = $1",
  ],
  unsupported: [
    "SELECT * FROM pg_class WHERE oid = $1",
    "SELECT * FROM information_schema.tables WHERE table_name = $1",
    "SELECT * FROM relations WHERE oid = $1",
    "SELECT * FROM remote WHERE id = $1",
    "SELECT * FROM tenants TABLESAMPLE SYSTEM (50) WHERE id = $1",
    "SELECT * FROM notes_id_seq",
    "INSERT INTO ruled VALUES ($1)",
  ],
  check_failed: [
    "SELECT * FROM missing WHERE id = $1",
    "SELECT * FROM private.keys WHERE id = $1",
    "SELECT 1 / 0 FROM users WHERE id = $1",
    "SELECT * FROM noisy_view WHERE id = $1",
    `SELECT id AS ${"long".repeat(20)} FROM users WHERE id = $1`,
  ],
};
