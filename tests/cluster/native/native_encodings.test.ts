/** Statements that pgpool rewrites for native replication, from clients whose encoding is not UTF-8. */

import { expect } from "bun:test";
import { encodedClient, encodedNames } from "../harness/encoded_client.ts";
import {
  bind,
  execute,
  frame,
  gatherResult,
  RawClient,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { valuesOn, withReplicas } from "../harness/replicated_fixture.ts";

const encodingTest = await testNeeding("dist/pgpool", "postgres");

/** Each character of these texts stands for one byte. */
const bytesOf = (text: string) => Buffer.from(`${text}\0`, "latin1");
const query = (sql: string) => frame("Q", bytesOf(sql));
const run = (sql: string) =>
  Buffer.concat([
    frame("P", bytesOf(""), bytesOf(sql), Buffer.alloc(2)),
    bind(""),
    execute(),
    sync,
  ]);

/** An encoding, a word in it, and the word as the servers must store it. */
const words = [
  ["LATIN1", "caf\xe9", "café"],
  ["SJIS", "\x93\xfa\x96\x7b", "日本"],
  ["EUC_JP", "\xc6\xfc\xcb\xdc", "日本"],
] as const;

const requestsWith = (word: string) => [
  query(`INSERT INTO notes VALUES ('${word}', now())`),
  query(`INSERT INTO notes (word) VALUES ('${word}')`),
  run(`INSERT INTO notes VALUES ('${word}', now())`),
  run(`INSERT INTO notes (word) VALUES ('${word}')`),
  query("BEGIN"),
  query(`INSERT INTO notes VALUES ('${word}', now())`),
  query(`INSERT INTO notes VALUES ('${word}', now())`),
  query("COMMIT"),
  query(`PREPARE note AS INSERT INTO notes VALUES ('${word}', now())`),
  query("EXECUTE note"),
];
const ROWS = 7;

encodingTest("all servers store the client's characters and the same timestamp", async () => {
  await withReplicas(2, {}, async ({ pgpool, nodes }) => {
    await pgpool.sql("CREATE TABLE notes (word text, at timestamptz DEFAULT now())");
    for (const [encoding, word, stored] of words) {
      await pgpool.sql("TRUNCATE notes");
      await RawClient.session(pgpool.tcp, { user: superuser, database: "test" }, async (client) => {
        for (const request of [query(`SET client_encoding = ${encoding}`), ...requestsWith(word)]) {
          client.send(request);
          expect(gatherResult(await client.until("Z")).errors).toEqual([]);
        }
      });
      const all = Array.from({ length: ROWS }, () => stored).join(" ");
      expect(await valuesOn(nodes, "SELECT string_agg(word, ' ') FROM notes")).toEqual([all, all]);
      const [first, second] = await valuesOn(nodes, "SELECT array_agg(at ORDER BY at) FROM notes");
      expect(second).toBe(first ?? null);
    }
  });
});

encodingTest("SQL and the protocol mean the same statement by a name in LATIN1", async () => {
  await withReplicas(2, {}, async ({ pgpool, nodes }) => {
    await pgpool.sql("CREATE TABLE notes (word text, at timestamptz DEFAULT now())");
    const parsed = (name: string, sql: string) =>
      Buffer.concat([frame("P", bytesOf(name), bytesOf(sql), Buffer.alloc(2)), sync]);
    const bound = (name: string) =>
      Buffer.concat([frame("B", bytesOf(""), bytesOf(name), Buffer.alloc(6)), execute(), sync]);
    const insert = "INSERT INTO notes (word) VALUES ('a')";
    const requests = [
      query("SET client_encoding = LATIN1"),
      parsed("caf\xe9", "SELECT 1"),
      query("DEALLOCATE caf\xe9"),
      parsed("caf\xe9", insert),
      bound("caf\xe9"),
      query("EXECUTE caf\xe9"),
      query(`PREPARE caf\xe8 AS ${insert}`),
      bound("caf\xe8"),
    ];
    await RawClient.session(pgpool.tcp, { user: superuser, database: "test" }, async (client) => {
      for (const request of requests) {
        client.send(request);
        expect(gatherResult(await client.until("Z")).errors).toEqual([]);
      }
    });
    expect(await valuesOn(nodes, "SELECT count(*) FROM notes")).toEqual(["3", "3"]);
    const [first, second] = await valuesOn(nodes, "SELECT array_agg(at ORDER BY at) FROM notes");
    expect(second).toBe(first ?? null);
  });
});

const definitions = `DROP TABLE IF EXISTS plain;
  CREATE TABLE # (id serial, a# timestamptz DEFAULT now(), s text DEFAULT '#' || now(), other text DEFAULT 'unknown 😀');
  CREATE TABLE plain (LIKE # INCLUDING ALL); INSERT INTO plain (other) VALUES ('');
  CREATE FUNCTION #() RETURNS void LANGUAGE sql AS $$UPDATE # SET other = other || '.'$$`;
const writes = [
  "INSERT INTO # (other) VALUES (E'#')",
  "INSERT INTO # (a#) VALUES (now())",
  "INSERT INTO plain (other) VALUES ('')",
  "UPDATE plain SET other = E'#', a# = DEFAULT WHERE id = 1",
  "SELECT #()",
  ...["#", "p".repeat(70)].flatMap((name) => [
    `PREPARE ${name} AS UPDATE plain SET a# = now() WHERE id = 2`,
    `EXECUTE ${name}`,
    `DEALLOCATE ${name}`,
  ]),
];

encodingTest(
  "names of tables, columns and functions may be in each client's encoding",
  async () => {
    await withReplicas(2, {}, async ({ pgpool, nodes }) => {
      for (const [encoding, name] of encodedNames) {
        await RawClient.session(
          pgpool.tcp,
          { user: superuser, database: "test" },
          async (client) => {
            for (const sql of definitions.replaceAll("#", name).split(";")) await client.rows(sql);
            for (const used of ["UTF8", encoding, "UTF8"]) {
              await client.rows(`SET client_encoding = ${used}`);
              for (const protocol of ["simple", "extended"]) {
                const send = await encodedClient(client, used, name, protocol);
                for (const sql of [...writes, ...writes, ...writes]) await send(sql);
              }
            }
          },
        );
        const rows = `(TABLE plain UNION TABLE ${name}) AS t`;
        const [first, second] = await valuesOn(
          nodes,
          `SELECT array_agg(t ORDER BY id) FROM ${rows}`,
        );
        expect(second).toBe(first);
        expect(
          await valuesOn(nodes, `SELECT count(*) FROM ${rows} WHERE s LIKE '${name}2%'`),
        ).toEqual(["55", "55"]);
      }
    });
  },
);
