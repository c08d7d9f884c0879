/** The reader of pgpool's standard error hangs, as a stopped `tee` or the log driver of a container may. */
import { expect } from "bun:test";
import { closeSync, constants, openSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { eventually, mustRun, Pgpool, Postgres, Scope, testNeeding } from "../harness/harness.ts";

const logTest = await testNeeding("dist/pgpool", "postgres");

for (const workers of [1, 2]) {
  logTest(`clients are served by ${workers} workers, and lost messages are counted`, async () => {
    await using scope = new Scope();
    const backends = [await Postgres.create(scope)];
    const config = { log_statement: true, workers };
    const pgpool = await Pgpool.create(scope, { backends, config, startLater: true });
    const path = join(scope.dir, "stderr");
    await mustRun(["mkfifo", "-m", "666", path]);
    const pipe = openSync(path, constants.O_RDWR); // a reader that reads nothing
    scope.defer(() => closeSync(pipe));
    const argv = ["sh", "-c", 'exec "$@" 2> "$0"', path, ...pgpool.argv] as const;
    scope.start({ name: "pgpool", argv, logPath: join(scope.dir, "stdout") });
    await eventually(() => pgpool.sql("SELECT 1").then(Boolean, () => false));

    for (let n = 0; n < 22; n++) await pgpool.sql(`SELECT ${n} /* ${"x".repeat(1_000_000)} */`);
    const logPath = join(scope.dir, "read");
    scope.start({ name: "reader", argv: ["cat", path], logPath });
    const log = await eventually(
      () => pgpool.sql("SELECT 1").then(() => readFileSync(logPath, "latin1")),
      (text) => text.includes("messages missing in the log on standard error before this line: "),
    );
    const numbers = [...log.matchAll(/statement: SELECT (\d+) \/\*/g)].map(([, n]) => Number(n));
    expect(numbers.slice(0, 10)).toEqual([0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
    expect(numbers).not.toContain(20);
  });
}
