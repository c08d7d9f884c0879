/** An application must know what was committed when pgpool itself fails a BEGIN or a COMMIT. */
import { expect, test } from "bun:test";
import {
  bind,
  cancelRequest,
  closeStatement,
  cString,
  eventually,
  execute,
  frame,
  gatherResult,
  parse,
  RawClient,
  superuser,
  sync,
} from "../harness/harness.ts";
import { maintenanceFixture } from "../harness/maintenance_fixture.ts";

const withFixture = maintenanceFixture();
const simple = (sql: string) => frame("Q", cString(sql));
const extended = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute(), sync]);

/** The codes of the errors, and the status of the transaction after them. */
async function outcomeOf(client: RawClient, request: Uint8Array): Promise<string> {
  client.send(request);
  const frames = await client.until("Z");
  return [...gatherResult(frames).errors.map(({ C }) => C), frames.at(-1)?.body].join(" ");
}

test(
  "no write runs behind a BEGIN that is cancelled while it waits for a connection",
  withFixture({ default_pool_size: 1 }, async ({ pgpool, operator, user, connect, untilPool }) => {
    const write = simple(`INSERT INTO ${user} VALUES (1)`);
    const prepared = Buffer.concat([bind("begin"), execute(), sync]);
    const holder = await connect();
    const observer = await connect({ user: superuser, database: "pgbouncer" });
    /** The client sends `first`, and `later` while that waits. Returns the transaction status. */
    const cancelled = async (
      first: readonly Uint8Array[],
      later: readonly Uint8Array[],
      pauses = false,
    ) => {
      const client = await RawClient.connect(pgpool.tcp);
      const { key } = await client.login({ user, database: "test", password: "old" });
      if (key === undefined) throw new Error("there is no cancel key");
      await outcomeOf(client, Buffer.concat([parse("begin", "BEGIN"), sync]));
      for (const _ of [1, 2, 3])
        for (const request of [simple("BEGIN"), write, simple("ROLLBACK")])
          await outcomeOf(client, request);
      await holder.rows("BEGIN; SELECT 1");
      client.send(Buffer.concat(first));
      await untilPool("cl_waiting", 1);
      const paused = pauses && operator.rows("PAUSE");
      if (pauses)
        await eventually(
          () => observer.rows("SHOW STATE"),
          (rows) => rows.some(({ key, value }) => key === "paused" && value === "yes"),
        );
      client.send(...later);
      const canceller = await RawClient.connect(pgpool.tcp);
      canceller.send(cancelRequest(key.pid, key.secret));
      const status = (await client.until("Z")).at(-1)?.body.toString();
      await Promise.all([canceller.closed(), holder.rows("COMMIT")]);
      if (status !== "I") {
        client.send(write, extended("COMMIT"));
        let tags: readonly string[] = [];
        while (tags.length === 0) ({ tags } = gatherResult(await client.until("Z")));
        expect(tags).toEqual(["ROLLBACK"]);
      }
      await paused;
      client.destroy();
      return status;
    };
    for (const begin of [simple("BEGIN"), extended("BEGIN"), prepared]) {
      expect(await cancelled([begin], [])).toBe("T");
      expect(await cancelled([begin, write], [])).toBe("T");
      expect(await cancelled([begin], [write])).toBe("T");
    }
    for (const sql of ["start transaction", "/* app */ BEGIN"])
      expect(await cancelled([simple(sql), write], [])).toBe("T");
    expect(await cancelled([write, simple("SELECT 1")], [])).toBe("I");
    expect(await cancelled([closeStatement("none"), prepared, write], [])).toBe("T");
    expect(await cancelled([bind("begin"), execute()], [sync])).toBe("T");
    expect(await holder.rows(`TABLE ${user}`)).toEqual([]);
    expect(await cancelled([prepared], [write], true)).toBe("T");
  }),
);

for (const pool_mode of ["session", "transaction"])
  test(
    `${pool_mode}: the COMMIT of a lost transaction fails, and ends it`,
    withFixture({ pool_mode }, async ({ primary, user, connect }) => {
      const write = `INSERT INTO ${user} VALUES (1)`;
      const cases = [];
      for (const request of [simple, extended])
        for (const before of [[], [write, "ROLLBACK TO a", write], ["SAVEPOINT b"]]) {
          const client = await connect();
          for (const sql of ["BEGIN", write, "SAVEPOINT a"]) await client.rows(sql);
          cases.push({ client, request, before });
        }
      await primary.stop();
      await primary.start();
      for (const { client, request, before } of cases) {
        for (const sql of before) expect(await outcomeOf(client, request(sql))).toEndWith(" E");
        expect(await outcomeOf(client, request("COMMIT"))).toBe("57P01 I");
        expect(await client.rows(`TABLE ${user}`)).toEqual([]);
      }
    }),
  );
