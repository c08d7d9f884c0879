/**
 * Runs PostgreSQL's regression tests and its libpq_pipeline on a new cluster, with or without pgpool, and
 * compares the results. The standby has always applied what was committed (synchronous, remote_apply), so
 * every difference comes from pgpool and not from replication lag.
 */
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { eventually, mustRun, runCommand, type Scope, tail } from "../cluster/harness/machine.ts";
import { defaultChecks, Pgpool } from "../cluster/harness/pgpool.ts";
import { Postgres, superuser } from "../cluster/harness/postgres.ts";
import type { RegressSuite } from "./regress_source.ts";

/**
 * `streaming`: a primary and a standby, which gets all reads that it can answer. `native`: two servers in
 * native replication.
 */
export type Variant = "direct" | "raw" | "streaming" | "native";

export type Deployment = {
  readonly way: Variant;
  readonly primary: Postgres;
  /** The servers on which a database must be created separately. */
  readonly separate: readonly Postgres[];
  /** The address for clients. */
  readonly port: number;
  readonly pgpool: Pgpool | undefined;
};

/** Creates a new cluster for each run, as the tests leave roles and settings. */
export async function startDeployment(scope: Scope, way: Variant): Promise<Deployment> {
  const settings = {
    max_prepared_transactions: 2,
    wal_level: way === "streaming" ? "replica" : "minimal",
    max_wal_senders: way === "streaming" ? 8 : 0,
    // Reads on the standby are not cancelled. The replay waits for them, and so does each commit.
    max_standby_streaming_delay: "60s",
    hot_standby_feedback: "on",
    // Only the tests change the statistics on which plans depend: see `untilVacuumed`.
    wal_receiver_status_interval: "1s",
    autovacuum: "off",
  };
  const primary = await Postgres.create(scope, { settings });
  const separate = [primary];
  if (way === "direct") return { way, primary, separate, port: primary.port, pgpool: undefined };
  if (way === "native") separate.push(await Postgres.create(scope, { settings }));
  const nodes = [...separate];
  if (way === "streaming") nodes.push(await primary.createSynchronousStandby());
  const pgpool = await Pgpool.create(scope, {
    backends: nodes.map(({ host, port }, i) => ({
      host,
      port,
      weight: i === nodes.length - 1 ? 1 : 0,
    })),
    config: {
      ...defaultChecks,
      backend_clustering_mode: modes[way],
      num_init_children: 64,
    },
  });
  await pgpool.untilServing();
  if (way === "streaming") await untilBothServe(pgpool);
  return { way, primary, separate, port: pgpool.port, pgpool };
}

const modes = {
  raw: "raw",
  streaming: "streaming_replication",
  native: "native_replication",
} as const;

async function untilBothServe(pgpool: Pgpool): Promise<void> {
  await eventually(
    () => pgpool.show("pool_nodes"),
    (rows) =>
      rows.map(({ role, status }) => `${role} ${status}`).join() === "primary up,standby up",
    { deadlineMs: 30_000, what: "both nodes to be up" },
  );
}

/** The result of a test: `ok` is that of pg_regress, and `output` that of psql. */
export type Outcome = { readonly ok: boolean; readonly output: string };

export type SuiteRun = {
  readonly outcomes: ReadonlyMap<string, Outcome>;
  /** The output of pg_regress. */
  readonly log: string;
};

/** The groups of parallel_schedule. The tests of a group run at the same time. */
export function readSchedule(suite: RegressSuite): string[][] {
  const text = readFileSync(join(suite.regress, "parallel_schedule"), "utf8");
  const groups = [...text.matchAll(/^test: (.+)$/gm)];
  return groups.map(([, names = ""]) => names.trim().split(/\s+/));
}

/**
 * The tests of npm test: those that create tables for others, and those with features that a proxy can
 * easily break (transactions, cursors, prepared statements, settings, roles, COPY, NOTIFY).
 */
const fastTests: ReadonlySet<string> = new Set([
  ...["test_setup", "boolean", "strings", "timestamptz", "horology", "comments", "expressions"],
  ...["copy", "copyselect", "copydml", "insert", "insert_conflict", "create_function_c"],
  ...["create_table", "create_schema", "create_type", "create_operator", "create_view", "select"],
  ...["create_misc", "create_index", "create_aggregate", "create_function_sql", "sanity_check"],
  ...["select_into", "subselect", "union", "transactions", "portals", "namespace", "update"],
  ...["prepared_xacts", "lock", "groupingsets", "async", "psql", "portals_p2", "guc", "combocid"],
  ...["advisory_lock", "amutils", "plancache", "limit", "copy2", "temp", "prepare", "sequence"],
  ...["rowtypes", "returning", "largeobject", "with", "rangefuncs", "alter_generic", "txid", "xid"],
]);

export function fastPart(groups: readonly (readonly string[])[]): string[][] {
  const fewer = groups.map((names) => names.filter((name) => fastTests.has(name)));
  return fewer.filter((names) => names.length > 0);
}

/**
 * Runs the groups in order, in a database that is created without pgpool. The tables of the first group are
 * vacuumed before the others read them.
 */
export async function runSuite(
  scope: Scope,
  suite: RegressSuite,
  place: Deployment,
  [first = [], ...others]: readonly (readonly string[])[],
): Promise<SuiteRun> {
  for (const server of place.separate) await makeDatabase(server);
  if (place.way === "native") for (const server of place.separate) await makeTempSchemas(server);
  // The server reads data from this directory and writes beside it, so it must own both.
  const folder = scope.makeDir(`regress-${place.way}`);
  await mustRun(["cp", "-r", suite.regress, join(folder, "input")]);
  await mustRun(["cp", "-r", suite.lib, join(folder, "lib")]);
  mkdirSync(join(folder, "output"));
  const { name } = scope.owner;
  if (process.getuid?.() === 0) await mustRun(["chown", "-R", `${name}:`, folder]);
  const begun = await runGroups(scope, suite, place, folder, [first]);
  for (const server of place.separate) await untilVacuumed(server);
  const ended = await runGroups(scope, suite, place, folder, others);
  return {
    outcomes: new Map([...begun.outcomes, ...ended.outcomes]),
    log: begun.log + ended.log,
  };
}

async function runGroups(
  scope: Scope,
  suite: RegressSuite,
  place: Deployment,
  folder: string,
  groups: readonly (readonly string[])[],
): Promise<SuiteRun> {
  const schedule = groups.map((names) => `test: ${names.join(" ")}\n`).join("");
  writeFileSync(join(folder, "schedule"), schedule);
  const result = await runCommand(
    [
      suite.pgRegress,
      ...["--use-existing", "--dbname=regression", `--user=${superuser}`],
      ...["--host=127.0.0.1", `--port=${place.port}`, `--bindir=${place.primary.install.bin}`],
      `--inputdir=${folder}/input`,
      ...[`--outputdir=${folder}/output`, `--dlpath=${folder}/lib`],
      ...[`--schedule=${folder}/schedule`],
    ],
    { cwd: folder, owner: scope.owner, deadlineMs: 20_000 + 1500 * groups.flat().length },
  );
  if (result.signal !== null) {
    // For a parallel group, the last line lists the tests that have finished.
    throw await killedError(place, `pg_regress got ${result.signal} at: ${tail(result.stdout, 1)}`);
  }
  const outcomes = new Map<string, Outcome>();
  const log = result.stdout + result.stderr;
  for (const [, test = "", verdict] of log.matchAll(/^(?:test)? +(\S+) +\.\.\. (ok|FAILED)/gm)) {
    const path = join(folder, "output/results", `${test}.out`);
    const output = existsSync(path) ? readFileSync(path, "latin1") : "";
    outcomes.set(test, { ok: verdict === "ok", output });
  }
  return { outcomes, log };
}

/** Omits pooled connections, whose last statement is the reset query. */
const activitySql = `SELECT pid, application_name, state, wait_event,
    pg_blocking_pids(pid)::text AS blockers, left(query, 100) AS query
  FROM pg_stat_activity
  WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
    AND (state <> 'idle' OR query !~ '^ *(DISCARD ALL)?$')
  ORDER BY xact_start, state_change DESC LIMIT 10`;

/** Describes pgpool and the servers' waits after a program was killed, usually by its timeout. */
async function killedError({ separate, pgpool }: Deployment, message: string): Promise<Error> {
  const describe = (name: string, query: Promise<readonly object[]>) =>
    query.then(
      (rows) => rows.map((row) => `${name}: ${JSON.stringify(Object.values(row))}`),
      (error: unknown) => [`${name}: ${String(error)}`],
    );
  const lines = [message];
  for (const [id, server] of separate.entries())
    lines.push(...(await describe(`node ${id}`, server.sql(activitySql))));
  if (pgpool !== undefined) {
    const sessions = pgpool
      .show("pool_processes")
      .then((rows) => rows.filter(({ status }) => status !== "Wait for connection"));
    lines.push(tail(pgpool.log(), 15));
    lines.push(...(await describe(`pgpool (${pgpool.end ?? "running"})`, sessions)));
  }
  return new Error(lines.join("\n"));
}

/**
 * Waits until VACUUM marks all pages as all-visible, as plans have no Index Only Scan otherwise. An old
 * transaction prevents that, and a standby reports one for some time.
 */
async function untilVacuumed(server: Postgres): Promise<void> {
  const unfinished = `SELECT relname FROM pg_class WHERE relkind = 'r' AND relallvisible < relpages
    AND relnamespace = 'public'::regnamespace`;
  await eventually(
    async () => {
      const names = (await server.sql(unfinished, "regression")).map(({ relname }) => relname);
      for (const name of names) await server.sql(`VACUUM ${name}`, "regression");
      return names;
    },
    (names) => names.length === 0,
    { deadlineMs: 30_000, what: "all pages of the common tables to be all-visible" },
  );
}

/** Creates the database like pg_regress. */
async function makeDatabase(primary: Postgres): Promise<void> {
  await primary.sql("CREATE DATABASE regression TEMPLATE template0", "postgres");
  const settings = {
    ...{ lc_messages: "C", lc_monetary: "C", lc_numeric: "C", lc_time: "C" },
    ...{ bytea_output: "hex", timezone_abbreviations: "Default" },
  };
  for (const [name, value] of Object.entries(settings)) {
    await primary.sql(`ALTER DATABASE regression SET ${name} TO '${value}'`, "postgres");
  }
}

/**
 * Makes the temporary schema of each backend slot that the tests may get. create_index asks one node for the
 * name of its own and sends that to all, and sessions that begin together get other slots on each node.
 */
async function makeTempSchemas(server: Postgres): Promise<void> {
  const schemas = Array.from(
    { length: 100 },
    (_, i) => `CREATE SCHEMA pg_temp_${i + 1}; CREATE SCHEMA pg_toast_temp_${i + 1};`,
  );
  await server.sql(`SET allow_system_table_mods = on; ${schemas.join(" ")}`, "regression");
}

export type Comparison = {
  readonly test: string;
  readonly kind: "equal" | "accepted" | "different";
  /**
   * The lines that only one of the two outputs has, with `-` (direct) or `+` (through pgpool) before them.
   */
  readonly lines: readonly string[];
  /** The result of `diff -U3`, to find the cause. */
  readonly diff: string;
};

/** A test whose output may differ, the lines in which it may, and the reason. */
export type Accepted = {
  readonly way: Variant;
  readonly test: string;
  readonly reason: string;
  readonly lines: readonly string[];
  /**
   * The session ends at a random place, and the rest of the test has no answers. In `lines` N stands for
   * any number, Q for any query and K for any message type.
   */
  readonly ends?: true;
};

export function readAccepted(): readonly Accepted[] {
  const path = join(import.meta.dirname, "regress_accepted.json");
  return JSON.parse(readFileSync(path, "utf8")) as readonly Accepted[];
}

/**
 * Compares each test. The same output is equal, and so is another one that PostgreSQL expects (some tests
 * have several expected files).
 */
export async function compareRuns(
  scope: Scope,
  way: Variant,
  direct: SuiteRun,
  proxied: SuiteRun,
): Promise<Comparison[]> {
  const accepted = readAccepted().filter((each) => each.way === way);
  const found: Comparison[] = [];
  for (const [test, straight] of direct.outcomes) {
    const other = proxied.outcomes.get(test) ?? { ok: false, output: "(did not run)\n" };
    if (straight.output === other.output || (straight.ok && other.ok)) {
      found.push({ test, kind: "equal", lines: [], diff: "" });
      continue;
    }
    const diff = await differenceOf(scope, test, straight.output, other.output);
    const [, , ...body] = diff.split("\n"); // without the two labels
    const lines = body.filter((line) => /^[-+]/.test(line));
    const known = accepted.find((each) => each.test === test);
    const mayDiffer = (line: string) => {
      if (known?.ends !== true) return known?.lines.includes(line) === true;
      const general = line
        .replaceAll(/\d+/g, "N")
        .replace(/was: ".*" kind/, 'was: "Q" kind')
        .replaceAll(/\['[A-Z]'\]/g, "['K']")
        .replaceAll(/N\[[A-Z]\]/g, "N[K]");
      return line.startsWith("-") || known.lines.includes(general);
    };
    const isKnown = lines.length > 0 && lines.every(mayDiffer);
    const kind = isKnown ? "accepted" : "different";
    found.push({ test, kind, lines, diff });
  }
  return found;
}

async function differenceOf(scope: Scope, test: string, one: string, other: string) {
  const file = (name: string, text: string) => {
    const path = join(scope.dir, `${test}.${name}`);
    writeFileSync(path, text, "latin1");
    return path;
  };
  const names = ["--label", `${test} direct`, "--label", `${test} through pgpool`] as const;
  const files = [file("direct", one), file("proxied", other)] as const;
  return (await runCommand(["diff", "-U3", ...names, ...files])).stdout;
}

export type PipelineRun = {
  readonly test: string;
  readonly code: number | null;
  /** The messages in libpq's trace, and those that the test suite expects, if it has any. */
  readonly trace: string;
  readonly expectedTrace: string;
  /** The output of a failed test. Otherwise it is long, and depends on timing. */
  readonly output: string;
};

/** All tests of the program, with the arguments that its own test script uses. */
export async function runPipelines(
  scope: Scope,
  suite: RegressSuite,
  place: Deployment,
): Promise<PipelineRun[]> {
  const program = join(suite.pipeline, "libpq_pipeline");
  const names = (await mustRun([program, "tests"])).trim().split(/\s+/);
  const traces = join(suite.pipeline, "traces");
  const traced = readdirSync(traces);
  const target = `host=127.0.0.1 port=${place.port} user=${superuser} dbname=test sslmode=disable`;
  const runs: PipelineRun[] = [];
  for (const test of names) {
    const file = `${test}.trace`;
    const expects = traced.includes(file);
    const path = join(scope.dir, `${place.way}-${file}`);
    const options = expects ? ["-t", path] : [];
    // A trace with a million lines is quick to write to a file, and slow to read from a pipe.
    const output = join(scope.dir, `${place.way}-${test}.said`);
    const argv = [program, "-r", "700", ...options, test, target];
    const { code, signal } = await runCommand(
      ["sh", "-c", 'exec "$@" > "$0" 2>&1', output, ...argv],
      {
        deadlineMs: 240_000, // uniqviol sends until it would have to wait, which may take long
      },
    );
    if (signal !== null) throw await killedError(place, `libpq_pipeline ${test} got ${signal}`);
    runs.push({
      test,
      code,
      trace: existsSync(path) ? readFileSync(path, "utf8") : "",
      expectedTrace: expects ? readFileSync(join(traces, file), "utf8") : "",
      output: code === 0 ? "" : tail(readFileSync(output, "utf8")),
    });
    rmSync(output);
  }
  return runs;
}
