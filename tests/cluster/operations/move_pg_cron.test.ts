/** `pgpool move` with pg_cron, whose launcher writes to tables of the extension on both clusters. */

import { expect } from "bun:test";
import {
  eventually,
  mustRun,
  ourBinary,
  Postgres,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const test = await testNeeding("postgres (system)", "postgresql-15-cron", "dist/pgpool");

test("an empty job log is replicated, and the launcher starts on the fenced cluster", async () => {
  await using scope = new Scope();
  const settings = {
    wal_level: "logical",
    shared_preload_libraries: "pg_cron",
    "cron.database_name": "test",
  };
  const [source, target] = await Promise.all([
    Postgres.create(scope, { settings }),
    Postgres.create(scope, { settings }),
  ]);
  await source.sql("CREATE EXTENSION pg_cron");
  const urls = [source, target].map(({ host, port }) => `postgres://${superuser}@${host}:${port}`);
  const move = (step: string) =>
    mustRun([ourBinary()?.path ?? "", "move", step, ...urls], {
      env: { PGBIN: source.install.bin },
    });
  await move("copy");
  await source.sql("INSERT INTO cron.job_run_details (status) VALUES ('running')");
  await move("check");
  const status = () => target.value("SELECT status FROM cron.job_run_details");
  await eventually(async () => (await status()) === "running");

  // At startup, the launcher marks unfinished runs as failed.
  await target.stop("fast");
  await target.start();
  await eventually(async () => (await status()) === "failed");
  await expect(target.sql("UPDATE cron.job_run_details SET status = ''")).rejects.toThrow("fenced");
});
