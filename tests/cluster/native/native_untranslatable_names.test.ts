/** Native replication with names that are not, or no longer, in the session's encoding. */

import { expect } from "bun:test";
import { encodedClient } from "../harness/encoded_client.ts";
import {
  bind,
  execute,
  gatherResult,
  RawClient,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { connect, run, sharedReplicas, valuesOn } from "../harness/replicated_fixture.ts";

const lettersTest = await testNeeding("dist/pgpool", "postgres");
const withReplicas = sharedReplicas("表", "pgpool_catalog");

/** The table `größe` must have the same rows on all nodes afterwards, with `words` in its column `s`. */
const storing =
  (words: string, definitions: string, body: (client: RawClient) => Promise<void>) => () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql(definitions);
      await RawClient.session(pgpool.tcp, { user: superuser, database: "test" }, body);
      expect(await valuesOn(nodes, "SELECT string_agg(s, ' ' ORDER BY s) FROM größe")).toEqual([
        words,
        words,
      ]);
      const [first, second] = await valuesOn(nodes, "SELECT array_agg(t ORDER BY t) FROM größe t");
      expect(second).toBe(first);
    });

async function changing(client: RawClient, encoding: string, name = "größe", protocol?: string) {
  await client.rows(`SET client_encoding = ${encoding}`);
  return encodedClient(client, encoding, name, protocol);
}

const lacking = `CREATE SCHEMA 表; CREATE DOMAIN 時 AS timestamptz; CREATE TABLE 表.größe ("€\\" int, s text, id serial,
  "😀" 時 DEFAULT now() + length('😀\\''') * interval '1 day' CHECK (round(extract(epoch FROM "😀" - now()) / 86400) = 3));
  CREATE VIEW public.größe AS TABLE 表.größe`;
const lockTable =
  "CREATE SCHEMA pgpool_catalog; CREATE TABLE pgpool_catalog.insert_lock (reloid oid PRIMARY KEY)";

for (const [kind, more] of Object.entries({ table: "", row: lockTable }))
  lettersTest(
    `the encoding may lack the letters of schema, columns, types and defaults, with a ${kind} lock`,
    storing("a b c", `${lacking}; ${more}`, async (client) => {
      await client.rows("SET search_path = 表");
      const send = await changing(client, "LATIN1");
      await send("INSERT INTO # (s) VALUES ('a')");
      await send("INSERT INTO # SELECT 1, 'b'");
      await send("INSERT INTO # DEFAULT VALUES");
      await send(String.raw`INSERT INTO U&"gr\00f6\00dfe" (s, U&"\+01f600") VALUES ('c', DEFAULT)`);
    }),
  );

const long = "ä".repeat(40);
lettersTest(
  "the server may shorten the name of a column",
  storing(
    "a b",
    `CREATE TABLE größe (s text UNIQUE, ${long} timestamptz DEFAULT now())`,
    async (client) => {
      const send = await changing(client, "LATIN1", long);
      await send("INSERT INTO größe (s, #) VALUES ('a', now()), ('b', DEFAULT)");
      await send("UPDATE größe SET # = DEFAULT WHERE s = 'a'");
      await send("INSERT INTO größe VALUES ('b') ON CONFLICT (s) DO UPDATE SET # = DEFAULT");
    },
  ),
);

const twoFunctions = `CREATE TABLE größe (s text); CREATE FUNCTION é() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1';
  CREATE FUNCTION й() RETURNS void LANGUAGE sql AS $$INSERT INTO größe VALUES ('a')$$`;
lettersTest(
  "the same bytes are different names in two encodings",
  storing("a", twoFunctions, async (client) => {
    await (await changing(client, "LATIN1", "é"))("SELECT #()");
    await (await changing(client, "WIN1251", "й"))("SELECT #()");
  }),
);

const twoTimes =
  "CREATE TABLE größe (id serial, s text, größe timestamptz DEFAULT now(), ä timestamptz DEFAULT now())";
for (const [before, after] of [
  ["LATIN1", "UTF8"],
  ["UTF8", "WIN1251"],
] as const)
  lettersTest(
    `a prepared write outlasts a change from ${before} to ${after}`,
    storing("größe größe", twoTimes, async (client) => {
      const insert = "INSERT INTO # (s, #) VALUES ('#', DEFAULT)";
      await (await changing(client, before))(`PREPARE p AS ${insert}`);
      await (await changing(client, before, "größe", "parse"))(insert);
      await client.rows(`SET client_encoding = ${after}`);
      await client.rows("EXECUTE p");
      client.send(bind("s"), execute(), sync);
      expect(gatherResult(await client.until("Z")).errors).toEqual([]);
    }),
  );

const procedure = `CREATE TABLE größe (s text); CREATE PROCEDURE größe() LANGUAGE sql AS $$INSERT INTO größe VALUES ('a')$$`;
lettersTest(
  "a prepared CALL outlasts a change of the encoding",
  storing("a", procedure, async (client) => {
    await (await changing(client, "LATIN1", "größe", "parse"))("CALL #()");
    await client.rows("SET client_encoding = UTF8");
    client.send(bind("s"), execute(), sync);
    expect(gatherResult(await client.until("Z")).errors).toEqual([]);
  }),
);

lettersTest(
  "each byte of a long text counts once",
  storing("a", twoTimes, async (client) => {
    const send = await changing(client, "LATIN1", "ä");
    await send(`INSERT INTO größe (s) VALUES (left('${"a#".repeat(400_000)}', 1))`);
  }),
);

lettersTest(
  "column names in a non-UTF8 database may have characters that the client encoding lacks",
  () =>
    withReplicas(async ({ pgpool, nodes }) => {
      await pgpool.sql("CREATE DATABASE cyrillic TEMPLATE template0 ENCODING WIN1251 LOCALE 'C'");
      const client = await connect(pgpool.tcp, "cyrillic");
      await client.during(async () => {
        await run(
          client,
          "SET client_encoding = UTF8",
          "CREATE TABLE t (й int, ђ timestamptz DEFAULT now())",
        );
        await (await changing(client, "KOI8R", "й"))("INSERT INTO t (#) VALUES (1)");
      });
      const rows = [];
      for (const { port } of nodes) {
        const direct = await connect({ host: "127.0.0.1", port }, "cyrillic");
        rows.push(await direct.during(() => direct.rows("SELECT t::text FROM t")));
      }
      expect(rows[0]).toHaveLength(1);
      expect(rows[1]).toEqual(rows[0]);
    }),
);
