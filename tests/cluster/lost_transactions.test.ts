/** A program must know what was committed when pgpool itself fails a BEGIN or a COMMIT. */
// No second run: a write may be committed or lost against the client's will.
import { expect, test } from "bun:test";
import {
  bind,
  cString,
  execute,
  frame,
  gatherResult,
  parse,
  type RawClient,
  sync,
} from "./harness.ts";
import { upkeepStage } from "./upkeep_stage.ts";

const withStage = upkeepStage();
const simple = (sql: string) => frame("Q", cString(sql));
const extended = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute(), sync]);

/** The codes of the errors, and the status of the transaction behind them. */
async function outcomeOf(client: RawClient, request: Uint8Array): Promise<string> {
  client.send(request);
  const frames = await client.until("Z");
  return [...gatherResult(frames).errors.map(({ C }) => C), frames.at(-1)?.body].join(" ");
}

test(
  "no write runs behind a BEGIN that has found no connection",
  withStage(
    { default_pool_size: 1, query_wait_timeout: 3 },
    async ({ user, connect, untilPool }) => {
      const write = simple(`INSERT INTO ${user} VALUES (1)`);
      const prepared = Buffer.concat([bind("begin"), execute(), sync]);
      const cases = [];
      for (const begin of [simple("BEGIN"), extended("BEGIN"), prepared])
        for (const follows of ["at once", "later", "never"]) {
          const client = await connect();
          await outcomeOf(client, Buffer.concat([parse("begin", "BEGIN"), sync]));
          for (const _ of [1, 2, 3])
            for (const request of [begin, write, simple("ROLLBACK")])
              await outcomeOf(client, request);
          cases.push({ client, begin, follows });
        }
      const holder = await connect();
      await holder.rows("BEGIN; SELECT 1");
      for (const { client, begin, follows } of cases)
        client.send(follows === "at once" ? Buffer.concat([begin, write]) : begin);
      await untilPool("cl_waiting", cases.length);
      for (const { client, follows } of cases) if (follows === "later") client.send(write);
      for (const { client, follows } of cases) {
        const { errors } = gatherResult(await client.until("E"));
        expect(errors).toMatchObject([{ C: "53300", S: follows === "never" ? "ERROR" : "FATAL" }]);
      }
      await holder.rows("COMMIT");
      expect(await holder.rows(`TABLE ${user}`)).toEqual([]);
    },
  ),
);

for (const pool_mode of ["session", "transaction"])
  test(
    `${pool_mode}: the COMMIT of a lost transaction fails, and ends it`,
    withStage({ pool_mode }, async ({ primary, user, connect }) => {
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
