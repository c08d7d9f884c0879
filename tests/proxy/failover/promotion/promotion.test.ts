import { expect, test } from "bun:test";
import type { Log } from "../../../../core/base/ports.ts";
import { encodeBackend, readyForQuery } from "../../../../core/wire/backend.ts";
import { promoteAndWait } from "../../../../proxy/failover/promotion/promotion.ts";
import { acceptLogin, open, receive, ServerConn } from "../../server_conn.ts";

const log: Log = { write() {}, enabled: () => false, as: () => log };

/** The functions that pgpool names to promote a standby of this version. */
async function calledOn(version: string, isPaused: boolean): Promise<readonly string[]> {
  const conn = new ServerConn([receive(acceptLogin)]);
  const backend = await open(conn);
  backend.recordParameter(
    encodeBackend({ kind: "ParameterStatus", name: "server_version", value: version }),
  );
  const called: string[] = [];
  conn.send = (bytes = new Uint8Array(0)) => {
    const sql = Buffer.from(bytes).toString();
    called.push(...(sql.match(/\w+(?=\()/g) ?? []));
    const value = isPaused && sql.includes("pg_is_wal_replay_paused") ? "t" : "f";
    const row = encodeBackend({ kind: "DataRow", values: [Buffer.from(value)] });
    receive(Buffer.concat([row, readyForQuery("I")]))(conn);
    return true;
  };
  expect(await promoteAndWait(backend, log)).toBe(true);
  return called;
}

const promotion = ["pg_promote", "pg_is_in_recovery"];

test.each<[string, boolean, string[]]>([
  ["12.20", true, ["pg_is_wal_replay_paused", "pg_wal_replay_resume", ...promotion]],
  ["12.20", false, ["pg_is_wal_replay_paused", ...promotion]],
  ["13.1", true, promotion],
])("the replay is resumed only where it must be: %s, paused: %p", async (version, isPaused, all) =>
  expect(await calledOn(version, isPaused)).toEqual(all),
);
