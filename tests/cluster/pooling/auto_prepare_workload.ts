/** Generates the schema, statements, values and migrations of the `auto_prepare` differential test. */

import type { Rng } from "../../random.ts";

export const pick = <T>(rng: Rng, items: readonly T[]): T => items[rng(items.length)] as T;

/** Only `items` is migrated, so a transaction can use the other tables during a migration. */
export const schema = `
  ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC;
  ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO PUBLIC;
  CREATE TYPE mood AS ENUM ('sad', 'ok', 'happy');
  CREATE DOMAIN code AS varchar(4) CHECK (VALUE <> 'bad');
  CREATE TABLE owners (id int PRIMARY KEY, name text NOT NULL);
  CREATE TABLE items (
    id int PRIMARY KEY, owner_id int, qty int, big bigint, price numeric(6, 2), ratio real,
    name varchar(8), note text, rank smallint, flag bool, at timestamp, span interval day,
    mood mood, code code, tags int[], doc jsonb, bits bit(3), extra int
  );
  CREATE INDEX items_owner ON items (owner_id);
  CREATE TABLE links (
    id int PRIMARY KEY,
    owner_id int REFERENCES owners DEFERRABLE INITIALLY DEFERRED,
    slot int UNIQUE DEFERRABLE INITIALLY DEFERRED
  );
  -- A write that runs twice leaves a gap in the sequence, even if it was rolled back.
  CREATE TABLE events (id serial PRIMARY KEY, note text);
  CREATE TABLE drafts (id int PRIMARY KEY, item_id int);
  CREATE TABLE notes (id int, tenant int, body text, PRIMARY KEY (id, tenant));
  CREATE INDEX ON notes (tenant, id);
  CREATE FUNCTION tenant() RETURNS int STABLE LANGUAGE sql
    AS $$SELECT current_setting('app.tenant')::int$$;
  ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
  CREATE POLICY own ON notes USING (tenant = tenant());
  INSERT INTO notes SELECT i, t, t || '/' || i FROM generate_series(1, 1500) i, generate_series(1, 3) t;
  CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN RAISE NOTICE 'link % has slot %', NEW.id, NEW.slot; RETURN NEW; END$$;
  CREATE TRIGGER announce BEFORE UPDATE ON links FOR EACH ROW EXECUTE PROCEDURE announce();
  INSERT INTO owners SELECT i, 'owner' || i FROM generate_series(1, 8) i;
  INSERT INTO links SELECT i, 1 + i % 8, i FROM generate_series(1, 12) i;
  INSERT INTO items
    SELECT i, 1 + i % 8, i % 10, i * 1000000000::bigint, i * 1.25, i * 0.1, 'n' || i % 5, i % 10,
      i % 10, i % 2 = 0, timestamp '2020-01-01' + i % 4 * interval '12 h', i % 4 * interval '1 day',
      (enum_range(NULL::mood))[1 + i % 3], 'c' || i % 3, ARRAY[i % 3, 2],
      jsonb_build_object('k', i % 3), i::bit(3), i
    FROM generate_series(1, 24) i;
  ANALYZE owners, items, links, events, drafts, notes`;

export const tables = ["owners", "items", "links", "events", "notes"];

/** Values as SQL literals. Odd ones are at a boundary, of another type, or invalid. */
type Values = { readonly usual: readonly string[]; readonly odd: readonly string[] };

const range = (from: number, to: number) =>
  Array.from({ length: to - from + 1 }, (_, i) => `${from + i}`);
const quoted = (...texts: string[]) => texts.map((text) => `'${text.replaceAll("'", "''")}'`);

const oddNumbers = [
  ...["0", "-1", "-0", "007", "32767", "32768", "-32769", "2147483647", "2147483648"],
  ...["-2147483648", "-2147483649", "9223372036854775807", "9223372036854775808"],
  ...["-9223372036854775808", "-9223372036854775809", "2.0", "2.5", "-.5", "3.", "1e1", "1e40"],
  ...["9999.995", "NULL", ...quoted("3", " 4 ", "007", "2.5", "x", "", "NaN", "99999999999")],
];
const oddStrings = [
  ...quoted("", "it's", "''", "é😀", "a\\b", "$1", "--", "/*", "a\nb", "n1 ", "007", "%", "now"),
  ...quoted("12345678", "123456789", "1234567     ", "x".repeat(3000)),
  ...["E'a\\\\b'", "'n'\n'1'", "$$n1$$", "NULL", "5"],
];
const numbers = (usual: readonly string[]): Values => ({ usual, odd: oddNumbers });
const strings = (usual: string[], ...odd: string[]): Values => ({
  usual: quoted(...usual),
  odd: [...quoted("", "é'", ...odd, ...odd), "NULL", "1"],
});

const columns = {
  owner_id: numbers(range(1, 8)),
  qty: numbers(quoted(...range(0, 9), "03", "007")),
  big: numbers(["1000000000", "2000000000", "3000000000", "4000000000"]),
  price: numbers(["1.25", "2.50", "3.755", "10.0"]),
  ratio: numbers(["0.1", "0.2", "0.5", "1.5"]),
  name: { usual: quoted("n0", "n1", "n2", "N3", "n4 "), odd: oddStrings },
  note: { usual: quoted(...range(0, 9), "04"), odd: oddStrings },
  rank: numbers(range(-2, 9)),
  flag: strings(["t", "f", "yes"], "maybe"),
  at: strings(["2020-01-01", "2020-01-01 12:00", "2020-01-02 00:00+05"], "2020-02-30", "infinity"),
  span: strings(["1", "2", "1 day", "36:00:01.5"], "1 2", "1-2", "P1D", "soon"),
  mood: strings(["sad", "ok", "happy"], "angry", "OK"),
  code: strings(["c0", "c1", "c2"], "bad", "worse", "c1    "),
  tags: strings(["{0,2}", "{1,2}", "{}"], "{1,", "{{1},{2}}", "{NULL}", "{3000000000}"),
  doc: strings(['{"k": 1}', '{"k":2}', "[]"], "{", '"\\u0000"', '"\\u00e9"', "1.0"),
  bits: strings(["001", "010", "111"], "1", "1010", "x7", "2"),
  extra: numbers(range(1, 9)),
} satisfies Record<string, Values>;
type Column = keyof typeof columns;

const values: Readonly<Record<string, Values>> = {
  ...columns,
  id: numbers(range(1, 30)),
  link: numbers(range(1, 14)),
  slot: numbers(range(1, 40)),
  owner: numbers(range(1, 9)),
  limit: { usual: ["3"], odd: ["0", "-1", "NULL", "2.5"] },
  offset: { usual: range(0, 2), odd: ["-1", "NULL", "'x'", "9223372036854775808"] },
  tenant: numbers(range(1, 3)),
  pattern: { usual: quoted("n%", "_1", "%2"), odd: [...oddStrings, "'n\\'"] },
  time: strings(["2020-01-02", "2021-01-01", "now"], "today", "tomorrow", "epoch"),
  event: { usual: quoted("a", "b", "c"), odd: quoted("", "it's", "é😀", "a\\b", "now") },
};

/** `{name}` stands for one of `values[name]`, `@` for a column, and `{@}` for one of its values. */
const templates = [
  "SELECT * FROM items WHERE id = {id}",
  "SELECT id FROM items WHERE @ = {@} ORDER BY id",
  "SELECT id, @ FROM items WHERE {@} <= @ AND id < {id} ORDER BY 1 LIMIT {limit}",
  'SELECT "i"."id" FROM "public"."items" AS "i" WHERE "i"."@" IN ({@}, {@}) ORDER BY "i"."id";',
  "SELECT count(*), 'é', 1.0 FROM items WHERE @ BETWEEN {@} AND {@}",
  "SELECT id FROM items WHERE id = {id} AND @ IS DISTINCT FROM {@} FOR UPDATE",
  "SELECT i.id, o.name FROM items i JOIN owners o ON o.id = i.owner_id AND i.@ <> {@} WHERE o.id = {owner} ORDER BY 1",
  "SELECT i.id, d.id FROM items i LEFT JOIN drafts d ON d.item_id = i.id JOIN owners o ON o.id = i.owner_id WHERE i.@ <> {@} ORDER BY 1 LIMIT {limit} OFFSET {offset}",
  "SELECT name FROM owners WHERE id IN (SELECT owner_id FROM items WHERE @ = {@}) ORDER BY id",
  "WITH found AS (SELECT id, @ AS v FROM items) SELECT id FROM found WHERE v = {@} ORDER BY id",
  "SELECT id FROM items WHERE @ = {@} UNION SELECT id FROM owners WHERE id = {owner} ORDER BY 1",
  "SELECT rank + 1, count(*) FROM items WHERE id > {id} GROUP BY rank + 1 ORDER BY 1",
  "SELECT id FROM items WHERE id = ANY (ARRAY[{id}, {id}]::bigint[]) ORDER BY id",
  "SELECT id FROM items WHERE upper(name::text) = upper({name}) OR name LIKE {pattern} ORDER BY id",
  "SELECT id FROM items WHERE mood = {mood}::mood AND code <> {code}::code ORDER BY id",
  "SELECT id FROM items WHERE doc @> {doc} OR tags && {tags} OR doc ->> 'k' = {note} ORDER BY id",
  "SELECT id FROM items WHERE at + {span}::interval day < {time} ORDER BY id",
  "SELECT 100 / (id - 3) FROM items WHERE id = {id} -- can fail at execution",
  // These find a row only if 'now' is evaluated in the current transaction.
  "SELECT id FROM items WHERE id = {id} AND 'now'::timestamptz = now()",
  "SELECT id FROM items WHERE id = {id} AND now() + (id - id) * interval '1 s' = {time}",
  "UPDATE items SET @ = {@} WHERE id = {id}",
  "UPDATE items SET @ = {@} WHERE id = {id} RETURNING id, @::text",
  "UPDATE items SET (@, owner_id) = ({@}, {owner}) WHERE id = {id} RETURNING *",
  "UPDATE items SET big = big + {rank} WHERE id = {id} AND @ <> {@} RETURNING big",
  "INSERT INTO items (id, @) VALUES ({id}, {@})",
  "INSERT INTO items VALUES ({id}, {owner}, {qty}) ON CONFLICT DO NOTHING RETURNING qty",
  "INSERT INTO items (id, @) VALUES ({id}, {@}) ON CONFLICT (id) DO UPDATE SET @ = excluded.@ RETURNING @",
  "DELETE FROM items WHERE id = {id} AND id > 20 AND (@ IS NULL OR @ <> {@}) RETURNING id",
  "WITH changed AS (UPDATE items SET rank = {rank} WHERE id = {id} RETURNING id) SELECT count(*) FROM items JOIN changed USING (id)",
  "UPDATE links SET slot = {slot}, owner_id = {owner} WHERE id = {link}",
  "INSERT INTO links VALUES ({link}, {owner}, {slot}) ON CONFLICT (id) DO UPDATE SET slot = excluded.slot RETURNING *",
  "INSERT INTO events (note) VALUES ({event}), ({event}) RETURNING id",
];

/** `notes` is large enough for the comparison of plans, and has row security. */
const tenantTemplates = [
  "SELECT id, body FROM notes WHERE id IN ({id}, {id}) ORDER BY id, tenant",
  "SELECT n.body, i.@ FROM items i JOIN notes n ON n.id = i.id WHERE i.id = {id} ORDER BY 1 LIMIT {limit}",
  "UPDATE notes SET body = {event} WHERE id = {id} AND tenant = {tenant} RETURNING *",
  "INSERT INTO notes VALUES ({id}, {tenant}, {event}) ON CONFLICT (id, tenant) DO UPDATE SET body = excluded.body",
];

/** Templates that share a column, which the round's migrations tend to change. */
export function generateTemplates(rng: Rng, count: number, hasTenants: boolean) {
  const column = pick(rng, Object.keys(columns) as Column[]);
  const withColumn = (template: string) => template.replace(/@(?!>)/g, column);
  const texts = Array.from({ length: count }, (_, i) =>
    withColumn(pick(rng, hasTenants && i === 0 ? tenantTemplates : templates)),
  );
  return { column, texts };
}

export type Statement = {
  readonly withLiterals: string;
  readonly withParameters: Parameterized;
  /** Every other value is a literal. */
  readonly withBoth: Parameterized;
};

type Parameterized = { readonly text: string; readonly values: readonly (string | null)[] };

/** At most one value is odd, since SQL does not define which of two errors is reported. */
export function generateStatement(rng: Rng, template: string): Statement {
  const placeholder = /\{(\w+)\}/g;
  const kinds = [...template.matchAll(placeholder)].map(([, name = ""]) => values[name] as Values);
  const oddIndex = rng(5) === 0 ? rng(kinds.length) : -1;
  const literals = kinds.map(({ usual, odd }, i) => pick(rng, i === oddIndex ? odd : usual));
  const fill = (text: (index: number) => string) => {
    let index = 0;
    return template.replace(placeholder, () => text(index++));
  };
  const bound = literals.map((literal) =>
    literal === "NULL" ? null : literal.replace(/^'(.*)'$/s, "$1").replaceAll("''", "'"),
  );
  return {
    withLiterals: fill((index) => literals[index] as string),
    withParameters: { text: fill((index) => `$${index + 1}`), values: bound },
    withBoth: {
      text: fill((index) => (index % 2 ? (literals[index] as string) : `$${index / 2 + 1}`)),
      values: bound.filter((_, index) => index % 2 === 0),
    },
  };
}

/** Per column, its possible types and an expression that is valid for all of them. */
const typeChanges: Partial<Record<Column, readonly [types: readonly string[], using: string]>> = {
  owner_id: [["int", "bigint", "numeric"], "1 + id % 8"],
  qty: [["int", "text", "bigint", "numeric(4, 1)", "varchar(2)"], "id % 10"],
  big: [["bigint", "numeric", "float8"], "id % 30 * 1e9"],
  price: [["numeric(6, 2)", "numeric(8, 0)", "float8", "int"], "id % 30 * 1.25"],
  ratio: [["real", "float8", "numeric"], "id % 30 * 0.1"],
  name: [["varchar(8)", "varchar(20)", "text", "char(8)", 'text COLLATE "POSIX"'], "'n' || id % 5"],
  flag: [["bool", "text"], "id % 2 = 0"],
  at: [["timestamp", "date", "timestamptz", "timestamp(0)"], "date '2020-01-01' + id % 2"],
  span: [["interval day", "interval", "interval hour", "interval(0)"], "id % 4 * interval '1 day'"],
  code: [["code", "text", "char(2)"], "'c' || id % 3"],
  tags: [["int[]", "bigint[]", "text[]"], "ARRAY[id % 3, 2]"],
  doc: [["jsonb", "text"], "jsonb_build_object('k', id % 3)"],
  bits: [["bit(3)", "varbit", "text"], "id::bit(3)"],
};

/** Valid after any other migrations. `serial` makes new names unique. */
export function generateMigration(rng: Rng, column: Column, serial: number): string {
  const changeType = (table: string) => {
    const changed = column in typeChanges ? column : "qty";
    const [types = [], using] = typeChanges[changed] ?? [];
    const type = pick(rng, types);
    return `ALTER TABLE ${table} ALTER ${changed} TYPE ${type} USING (${using})::${type}`;
  };
  const swapEnum = `ALTER TYPE mood RENAME TO mood_${serial};
    CREATE TYPE mood AS ENUM (${pick(rng, ["'happy', 'ok', 'sad'", "'sad', 'ok', 'happy', 'angry'"])});
    ALTER TABLE items ALTER mood TYPE mood USING nullif(mood::text, 'angry')::mood`;
  const swapColumns = `ALTER TABLE items RENAME note TO swapped;
    ALTER TABLE items RENAME rank TO note; ALTER TABLE items RENAME swapped TO rank`;
  const dropColumn = "ALTER TABLE items DROP IF EXISTS extra";
  const replaceColumn = `${dropColumn};
    ALTER TABLE items ADD extra ${pick(rng, ["int", "text", "numeric"])} DEFAULT '7'`;
  const swapTable = (change: string) => `CREATE TABLE items_new (LIKE items INCLUDING ALL);
    INSERT INTO items_new TABLE items; ${change};
    ALTER TABLE items RENAME TO items_${serial}; ALTER TABLE items_new RENAME TO items`;

  const ofColumn = { mood: swapEnum, note: swapColumns, rank: swapColumns, extra: replaceColumn };
  if (rng(2) === 0) return ofColumn[column as keyof typeof ofColumn] ?? changeType("items");
  return pick(rng, [
    swapEnum,
    swapColumns,
    dropColumn,
    replaceColumn,
    `ALTER TABLE items ADD added_${serial} int`,
    swapTable(changeType("items_new")),
    swapTable("UPDATE items_new SET owner_id = 1 WHERE id < 5"),
    "DROP INDEX IF EXISTS items_owner",
    "DROP INDEX IF EXISTS items_owner; CREATE INDEX items_owner ON items (owner_id)",
  ]);
}
