/** Runs `pgpool rejoin --no-start`, so that the server remains a child process of the test. */
import { expect } from "bun:test";
import { eventually, type Postgres, runCommand, superuser } from "./harness.ts";
import { ourBinary } from "./pgpool.ts";

export const hba = ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"];

export function rejoin(
  directory: string,
  hosts: readonly { port: number }[],
  ...options: string[]
) {
  const url = `postgres://${superuser}:secret@${hosts.map(({ port }) => `127.0.0.1:${port}`)}/postgres`;
  const argv = [
    ourBinary()?.path ?? "",
    "rejoin",
    "-D",
    directory,
    "--no-start",
    ...options,
    url,
  ] as const;
  return runCommand(argv, { deadlineMs: 60_000 });
}

export const failure = (text: string) => ({ code: 1, stderr: expect.stringContaining(text) });

export const untilStreaming = (primary: Postgres, name: string) =>
  eventually(
    () =>
      primary.sql(
        `SELECT FROM pg_stat_replication WHERE application_name = '${name}' AND state = 'streaming'`,
      ),
    (rows) => rows.length === 1,
    { deadlineMs: 30_000, what: `${name} to stream` },
  );
