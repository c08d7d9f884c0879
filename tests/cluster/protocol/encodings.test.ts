/** Routing, shared connections and the query cache, for clients whose encoding is not UTF-8. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { encodedClient, encodedNames } from "../harness/encoded_client.ts";
import {
  bind,
  execute,
  gatherResult,
  type Pgpool,
  parse,
  Scope,
  sync,
} from "../harness/harness.ts";
import { LoadBalanceFixture } from "../harness/load_balance_fixture.ts";

type Send = Awaited<ReturnType<typeof encodedClient>>;

const objects = `CREATE TABLE # AS SELECT 1 AS i; CREATE UNLOGGED TABLE u# AS TABLE #;
  CREATE FUNCTION #() RETURNS int LANGUAGE sql AS 'UPDATE u# SET i = 1 RETURNING i'`;

const scope = new Scope();
let fixture: LoadBalanceFixture;
let sharing: Pgpool;
let caching: Pgpool;
let consistent: Pgpool;
beforeAll(async () => {
  fixture = await LoadBalanceFixture.create(
    scope,
    encodedNames.map(([, name]) =>
      `${objects}; CREATE VIEW "😀#" AS TABLE #; CREATE VIEW v# AS TABLE "😀#"`.replaceAll(
        "#",
        name,
      ),
    ),
  );
  const shared = { pool_mode: "transaction", default_pool_size: 1, write_function_list: "größe" };
  sharing = await fixture.another(scope, shared);
  consistent = await fixture.another(scope, { read_consistency: "global" });
  caching = await fixture.another(scope, { memory_cache_enabled: true, load_balance_mode: false });
}, 300_000);
afterAll(() => scope.close());

describe.each(encodedNames)("in %s", (encoding, name) => {
  const login = { user: "postgres", database: "test", parameters: { client_encoding: encoding } };
  const session = async (pgpool: Pgpool, body: (send: Send) => Promise<void>, protocol?: string) =>
    (await pgpool.loginAllNodes(login)).during(async (client) =>
      body(await encodedClient(client, encoding, name, protocol)),
    );

  test.each(["simple", "extended"])("a %s read goes where its relation is", async (protocol) => {
    const reads = async (send: Send) => {
      await send("CREATE TEMP TABLE t# AS SELECT 1");
      for (const [from, node] of Object.entries({ "#": 1, "u#": 0, "t#": 0, "#()": 0, '"#"': 1 }))
        expect(await send(`SELECT current_setting('port') FROM ${from}`), from).toBe(
          `${fixture.nodes[node]?.port}`,
        );
    };
    for (const pgpool of [fixture.pgpool, sharing]) await session(pgpool, reads, protocol);
  });

  test("a SET between two escape strings does not leak to other clients", () =>
    session(sharing, async (send) => {
      await send("SELECT E'#'; SET work_mem = 7168; --'");
      await session(sharing, async (other) => expect(await other("SHOW work_mem")).toBe("4MB"));
      expect(await send("SHOW work_mem")).toBe("7MB");
    }));

  test("a query string of several statements finds a prepared one", () =>
    session(fixture.pgpool, async (send) => {
      await send("PREPARE # AS SELECT 7");
      expect(await send("EXECUTE #; DEALLOCATE #")).toBe("7");
    }));

  // The name in EUC_JP is valid UTF-8, which pgpool cannot tell from the case of the next test.
  if (encoding !== "EUC_JP")
    test("a prepared read survives a change of the encoding", async () =>
      (await fixture.pgpool.loginAllNodes(login)).during(async (client) => {
        await (await encodedClient(client, encoding, name, "parse"))("TABLE u#");
        await client.rows("SET client_encoding = UTF8");
        await fixture.pgpool.sql("CREATE TABLE other (); DROP TABLE other");
        client.send(bind("s"), execute(), sync);
        expect(gatherResult(await client.until("Z"))).toMatchObject({ errors: [], rows: [["1"]] });
      }));

  test("a Parse in UTF-8 may come before the server has reported that encoding", async () =>
    (await fixture.pgpool.loginAllNodes(login)).during(async (client) => {
      client.send(
        parse("", "SET client_encoding = UTF8"),
        bind(""),
        execute(),
        parse("s", `TABLE u${name}`),
      );
      for (const _ of [1, 2]) {
        client.send(bind("s"), execute(), sync);
        expect(gatherResult(await client.until("Z"))).toMatchObject({ errors: [], rows: [["1"]] });
        await fixture.pgpool.sql("CREATE TABLE other (); DROP TABLE other");
      }
    }));

  test("read_consistency reads a view over a name that the encoding lacks", () =>
    session(consistent, async (send) => expect(await send("TABLE v#")).toBe("1")));

  test("the query cache follows a write in another encoding", () =>
    session(caching, async (send) => {
      for (const _ of [1, 2]) await caching.sql(`TABLE ${name}`);
      await fixture.nodes[0].sql(`UPDATE ${name} SET i = 3`);
      expect(await caching.sql(`TABLE ${name}`)).toEqual([{ i: "1" }]);
      await send("UPDATE # SET i = 4");
      expect(await caching.sql(`TABLE ${name}`)).toEqual([{ i: "4" }]);
    }));
});
