/**
 * ORM applications read their own writes with `read_consistency`, despite a lagging standby.
 * `ROUNDS` sets the number of iterations.
 */

import { afterAll, beforeAll, test } from "bun:test";
import { copyFileSync } from "node:fs";
import { join } from "node:path";
import {
  findPython,
  mustRun,
  Pgpool,
  Postgres,
  Scope,
  testNeeding,
} from "../cluster/harness/harness.ts";

const { ROUNDS = "20" } = process.env;
const deadlineMs = 60_000 + 1000 * Number(ROUNDS);
const sqlalchemyTest = await testNeeding("sqlalchemy");

const variants = ["session", "global"].flatMap((level) =>
  ["session", "transaction"].map((mode) => ({ level, mode, database: `${level}_${mode}` })),
);

let scope: Scope;
const pgpools: Pgpool[] = [];

beforeAll(async () => {
  scope = new Scope();
  const databases = ["test", ...variants.map(({ database }) => database)];
  const primary = await Postgres.create(scope, { databases });
  const standby = await primary.createStandby({ recovery_min_apply_delay: "30ms" });
  for (const { level, mode } of variants) {
    const config = { read_consistency: level, pool_mode: mode, backend_weight0: 0 };
    const pgpool = await Pgpool.create(scope, { backends: [primary, standby], config });
    pgpools.push(pgpool);
    await pgpool.untilServing();
  }
}, 300_000);
afterAll(() => scope.close());

/** Through each pgpool, in a database of its own. */
async function runEverywhere(...argv: [string, ...string[]]): Promise<void> {
  const running = variants.map(({ database }, i) => {
    const env = { ...process.env, ...pgpools[i]?.env, PGDATABASE: database, ROUNDS };
    return mustRun(argv, { env: env as Record<string, string>, deadlineMs });
  });
  await Promise.all(running);
}

test(
  "Sequelize's findOrCreate and TypeORM's save",
  async () => {
    const dir = scope.makeDir("npm");
    const packages = ["sequelize@6.37.8", "typeorm@1.1.4", "pg@8.23.1"];
    const env = process.env as Record<string, string>; // it says where packages come from
    await mustRun(["npm", "install", "--silent", "--no-audit", "--prefix", dir, ...packages], {
      env,
      deadlineMs: 280_000,
    });
    for (const name of ["orm_sequelize.mjs", "orm_typeorm.mjs"]) {
      const program = join(dir, name);
      copyFileSync(join(import.meta.dirname, name), program);
      await runEverywhere("node", program);
    }
  },
  300_000 + 2 * deadlineMs,
);

sqlalchemyTest(
  "SQLAlchemy's commit and refresh",
  async () => {
    const python = await findPython("sqlalchemy, psycopg2");
    if (python === undefined) throw new Error("no Python has SQLAlchemy and psycopg2");
    await runEverywhere(python, "-B", join(import.meta.dirname, "orm_sqlalchemy.py"));
  },
  deadlineMs,
);
