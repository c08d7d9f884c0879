/** The cases of the bench. Each one runs one program once and returns a sample. */
import { join } from "node:path";
import {
  cString,
  eventually,
  frame,
  type Postgres,
  RawClient,
} from "../cluster/harness/harness.ts";
import { benchRole, type Contender, type Setting } from "./contenders.ts";
import { memoryMb, ownMemoryMb, type PgbenchOptions, pgbench, psqlSeconds } from "./measure.ts";
import type { Sample } from "./table.ts";
import type { Pace, TimeSlices } from "./time_slices.ts";
import { timeTransfer } from "./transfer.ts";

export type BenchContext = {
  readonly backend: Postgres;
  /** The second server of the contender that has two. */
  readonly standby: Postgres | undefined;
  /** The directory of the whole run, with pgbench's logs and the file for COPY. */
  readonly dir: string;
  readonly seconds: number;
  readonly copyMb: number;
  readonly idleClients: number;
};

/** A round in which the contenders work in turns. */
export type Round = BenchContext & { readonly turns?: TimeSlices };

export type Case = {
  readonly name: string;
  readonly setting: Setting;
  /** The proxy is started for this case alone, so that only the case uses its memory. */
  readonly fresh: boolean;
  /** False when a figure of PostgreSQL without a proxy would mean nothing. */
  readonly direct: boolean;
  /** Whether the contenders of a round work in turns, and not one after the other. */
  readonly inTurns: boolean;
  /** The length of the turns, if it is not the usual one. */
  readonly pace?: Pace;
  /** Makes a contender open its connections to the servers. All contenders do that at the same time. */
  readonly open?: (contender: Contender, context: BenchContext) => Promise<unknown>;
  /** Brings a contender and its server processes to the state that they have after long use. */
  readonly age?: (contender: Contender, context: BenchContext) => Promise<unknown>;
  readonly run: (contender: Contender, round: Round) => Promise<Sample>;
};

const modes = ["simple", "extended", "prepared"] as const;
const read = "SELECT abalance FROM pgbench_accounts WHERE aid = :aid;\n";
const clientCounts = [1, 8, 32];
const plain: Setting = { tls: false, auth: "trust", clients: 64 };
const shared: Setting = { ...plain, shared: 20 };

export function allCases(idleClients: number): Case[] {
  const settings = [plain, { ...plain, tls: true }];
  return [
    ...settings.flatMap((setting) => [
      ...modes.flatMap((mode) => clientCounts.map((clients) => queries(setting, mode, clients))),
      connections(setting),
      copyOut(setting),
      copyIn(setting),
      first(copyOut(setting)),
      first(copyIn(setting)),
      millionRows(setting),
      idle({ ...setting, clients: idleClients + 10 }, idleClients),
    ]),
    connections({ ...plain, auth: "scram-sha-256" }),
    connections({ ...plain, tls: true, auth: "scram-sha-256" }),
    ...modes.map((mode) => scripted("two reads", mode)),
    ...modes.map((mode) => scripted("transaction", mode)),
    ...modes.slice(0, 2).map((mode) => scripted("transaction", mode, shared)),
    scripted("pipelined BEGIN", "extended"),
    scripted("pipelined BEGIN", "prepared"),
    scripted("pipelined BEGIN", "extended", shared),
    ...modes.map((mode) => scripted("program", mode)),
    ...cacheCases(),
    ...modes.map((mode) => sharing(mode, 1000)),
    ...(["reset", "discard", "application_name", "search_path", "set_config"] as const).map(
      (name) => scripted(name, "simple", shared),
    ),
    ...modes.map((mode) => scripted("many reads", mode, shared)),
    connections(shared),
    connections({ ...shared, auth: "scram-sha-256" }),
    ...[1000, 10_000].map((count) => idle({ ...plain, clients: count + 10, shared: 20 }, count)),
    stalledReader(plain),
    stalledServer(plain),
  ];
}

const named = (setting: Setting, name: string) =>
  `${setting.tls ? "tls " : ""}${setting.shared ? "shared " : ""}${name}`;

function envOf(contender: Contender, setting: Setting): Record<string, string> {
  return {
    PGHOST: "127.0.0.1",
    PGPORT: String(contender.port),
    PGUSER: benchRole[setting.auth],
    PGPASSWORD: benchRole.password,
    PGDATABASE: "bench",
    PGSSLMODE: setting.tls ? "require" : "disable",
    PGCONNECT_TIMEOUT: "20",
  };
}

function queries(setting: Setting, mode: (typeof modes)[number], clients: number): Case {
  return {
    name: named(setting, `${mode} c=${clients}`),
    setting,
    fresh: false,
    inTurns: true,
    direct: !setting.tls,
    open: (contender, context) => open(contender, context, setting),
    age: (contender, context) => age(contender, context, setting),
    run: (contender, context) => runPgbench(contender, context, setting, { mode, clients }),
  };
}

const aged = new WeakSet<Contender>();

/**
 * Server processes that were started earlier than others can be some 4% slower in a virtual machine. So no contender
 * must start all of its own before those of the next.
 */
async function open(contender: Contender, context: BenchContext, setting: Setting): Promise<void> {
  if (!aged.has(contender)) await readAllPages(contender, context, setting);
}

async function age(contender: Contender, context: BenchContext, setting: Setting): Promise<void> {
  if (aged.has(contender)) return;
  aged.add(contender);
  await readAllPages(contender, context, setting);
  if (contender.name.startsWith("ours")) await runShortSessions(contender, context, setting);
}

/**
 * pgpool compiles the code of log-ins and of a session's first requests once in its life, within its first 20,000
 * clients. The few clients of the rounds would spread that work over all rounds.
 */
async function runShortSessions(contender: Contender, context: BenchContext, setting: Setting) {
  const script = `\\set aid random(1, 1000000)\n${read.repeat(3)}`;
  for (const mode of modes) {
    const what = { mode, clients: 8, reconnect: true, script };
    await runPgbench(contender, { ...context, seconds: 6 }, setting, what);
  }
}

/**
 * A server process has a page fault when it first reads a part of the shared buffers. With single reads these
 * would go on for minutes, which slows a contender with many server processes most.
 */
async function readAllPages(contender: Contender, context: BenchContext, setting: Setting) {
  const script = `\\set first random(1, 300)
SELECT sum(abalance) FROM pgbench_accounts WHERE aid = ANY (ARRAY(SELECT generate_series(:first, 1000000, 300)));
`;
  const seconds = contender.name.endsWith("with a standby") ? 8 : 4;
  // Each new session may read from another server.
  const what = { mode: "simple", clients: 32, reconnect: true, script } as const;
  await runPgbench(contender, { ...context, seconds }, setting, what);
}

/** Statements as an object-relational mapper writes them. Each number gives another kind. */
const mappedRead = (kind: number) =>
  `SELECT "a"."aid", "a"."bid", "a"."abalance" AS "c${kind}" FROM "pgbench_accounts" "a" WHERE "a"."aid" = :aid ORDER BY "a"."aid" LIMIT 21;\n`;
const mappedWrite = (kind: number) =>
  `UPDATE "pgbench_accounts" AS "u${kind}" SET "abalance" = "abalance" + 1 WHERE "aid" = :aid;\n`;

/** The scripts of pgbench, by the names of their cases. */
const scripts = {
  "two reads": `SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
SELECT bid FROM pgbench_accounts WHERE aid = :aid;`,
  "many reads": Array.from({ length: 150 }, (_, at) =>
    read.replace("abalance", `abalance AS a${at}`),
  ).join(""),
  // A program with a hundred statements: mostly reads, some writes, and some transactions.
  program: Array.from({ length: 80 }, (_, at) => {
    if (at % 8 === 0) return `BEGIN;\n${mappedRead(at)}${mappedWrite(at)}COMMIT;\n`;
    return at % 16 === 3 ? mappedWrite(at) : mappedRead(at);
  }).join(""),
  transaction: `BEGIN;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid;
SELECT bid FROM pgbench_accounts WHERE aid = :aid;
COMMIT;`,
  // pgjdbc and Npgsql send the BEGIN together with the first statement.
  "pipelined BEGIN": `\\startpipeline\nBEGIN;\n${read}\\endpipeline
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid;
SELECT bid FROM pgbench_accounts WHERE aid = :aid;
COMMIT;`,
  // The pools of asyncpg and Npgsql send these two when a program returns a connection.
  reset: `${read}SELECT pg_advisory_unlock_all()\\; CLOSE ALL\\; UNLISTEN *\\; RESET ALL;`,
  discard: `${read}DISCARD ALL;`,
  // Each client takes a name of its own, once. pgbench gives each one a variable `scale` that is not 0.
  application_name: `\\if :scale != 0\nSET application_name = app:client_id;\n\\set scale 0\n\\endif\n${read}`,
  search_path: `BEGIN;\nSET search_path = tenant:client_id, public;\n${read}COMMIT;`,
  set_config: `BEGIN;\nSELECT set_config('app.tenant', :aid::text, false);\n${read}COMMIT;`,
};

/** Each client sends several statements in turn. */
function scripted(name: keyof typeof scripts, mode: (typeof modes)[number], setting = plain): Case {
  const script = `\\set aid random(1, 1000000)\n${scripts[name]}\n`;
  return {
    ...queries(setting, mode, 32),
    name: named(setting, `${name} ${mode} c=32`),
    run: (contender, round) => runPgbench(contender, round, setting, { mode, clients: 32, script }),
  };
}

/** Many clients share twenty connections. */
function sharing(mode: (typeof modes)[number], clients: number): Case {
  const setting: Setting = { ...plain, clients: clients + 10, shared: 20 };
  // When pgbench is stopped, nearly all its clients still wait for an answer.
  const pace = { turnMs: 1000, pauseMs: 200 };
  const name = `shared ${mode} c=${clients}`;
  return { ...queries(setting, mode, clients), name, pace, direct: false };
}

/** A hundred statements are repeated, so that a query cache can answer them. */
function cacheCases(): Case[] {
  const setting: Setting = { ...plain, cache: true };
  const hits = "\\set i random(1, 100)\nSELECT abalance FROM pgbench_accounts WHERE aid = :i;\n";
  const large = "SELECT aid, filler FROM pgbench_accounts WHERE aid <= 10000;\n";
  // Each statement is another one, of the same shape; the tables are not written.
  const misses =
    "\\set i random(1, 1000000)\n\\set j random(1, 1000000)\nSELECT abalance, :j AS j FROM pgbench_accounts WHERE aid = :i;\n";
  const of = (
    name: string,
    mode: (typeof modes)[number],
    clients: number,
    script: string,
  ): Case => ({
    name,
    setting,
    fresh: false,
    inTurns: true,
    direct: true,
    run: (contender, context) => runPgbench(contender, context, setting, { mode, clients, script }),
  });
  return [
    ...(["simple", "prepared"] as const).flatMap((mode) =>
      clientCounts.map((clients) => of(`cache hits ${mode} c=${clients}`, mode, clients, hits)),
    ),
    of("cache hits of 1 MB c=1", "simple", 1, large),
    of("cache misses simple c=8", "simple", 8, misses),
  ];
}

function connections(setting: Setting): Case {
  return {
    name: named(setting, `connections ${setting.auth === "trust" ? "trust" : "scram"} c=8`),
    setting,
    fresh: false,
    inTurns: true,
    direct: !setting.tls,
    open: (contender, context) => open(contender, context, setting),
    age: (contender, context) => age(contender, context, setting),
    run: (contender, context) =>
      runPgbench(contender, context, setting, { mode: "simple", clients: 8, reconnect: true }),
  };
}

const runPgbench = (
  contender: Contender,
  { backend, seconds, dir, turns }: Round,
  setting: Setting,
  what: Pick<PgbenchOptions, "mode" | "clients" | "reconnect" | "script">,
): Promise<Sample> =>
  pgbench(backend.program("pgbench"), {
    ...what,
    ...{ env: envOf(contender, setting), proxy: contender.pid },
    ...{ seconds, dir, turns },
  });

/** psql reads the result of one statement. `unitsIn` says how much that is, as in `timeTransfer`. */
function transferOut(
  setting: Setting,
  name: string,
  sql: string,
  unitsIn: (context: BenchContext) => number,
): Case {
  return {
    name: named(setting, name),
    setting,
    fresh: false,
    inTurns: false,
    direct: !setting.tls,
    run: (contender, context) => {
      const env = envOf(contender, setting);
      return timeTransfer(contender, context.backend, unitsIn(context), () =>
        psqlSeconds(context.backend.program("psql"), sql, { env }),
      );
    },
  };
}

const copyOut = (setting: Setting): Case =>
  transferOut(setting, "copy out", "COPY big TO STDOUT", ({ copyMb }) => copyMb);

/** The result of one query, with all rows of the table that pgbench makes. */
const millionRows = (setting: Setting): Case =>
  transferOut(setting, "a million rows", "TABLE pgbench_accounts", () => 1);

function copyIn(setting: Setting): Case {
  return {
    name: named(setting, "copy in"),
    setting,
    fresh: false,
    inTurns: false,
    direct: !setting.tls,
    run: async (contender, context) => {
      await context.backend.sql("TRUNCATE big_in", "bench");
      const options = { env: envOf(contender, setting), input: copyFile(context) };
      return timeTransfer(contender, context.backend, context.copyMb, () =>
        psqlSeconds(context.backend.program("psql"), "COPY big_in FROM STDIN", options),
      );
    },
  };
}

/** The file that the prepared table `big` was written to. */
export const copyFile = (context: BenchContext): string => join(context.dir, "big.copy");

/** The same transfer as the first one of a new process, which has compiled and collected nothing yet. */
const first = (transfer: Case): Case => ({
  ...transfer,
  name: `${transfer.name}, first of a process`,
  fresh: true,
  direct: false,
});

/** What each idle client has asked before: enough for pgpool to learn the patterns. */
const idleReads = [1, 2, 3, 4, 5, 6, 7, 8].flatMap((id) => [
  `SELECT abalance FROM pgbench_accounts WHERE aid = ${id}`,
  `SELECT bbalance FROM pgbench_branches WHERE bid = ${id}`,
  `SELECT tbalance FROM pgbench_tellers WHERE tid = ${id}`,
]);

function idle(setting: Setting, clients: number): Case {
  return {
    name: named(setting, `${clients} idle clients`),
    setting,
    fresh: true,
    inTurns: false,
    direct: false,
    run: async (contender) => {
      const { pid } = contender;
      if (pid === undefined) return {};
      const ownMemoryBeforeMb = await leastOwnMemoryMb(pid);
      const open: RawClient[] = [];
      try {
        while (open.length < clients) {
          const client = await login(contender, setting);
          open.push(client);
          for (const sql of idleReads) await client.rows(sql);
        }
        await untilSettled(pid);
        const own = ownMemoryMb(pid);
        const clientKb = (1024 * (own - ownMemoryBeforeMb)) / clients;
        return { memoryMb: memoryMb(pid), ownMemoryMb: own, ownMemoryBeforeMb, clientKb };
      } finally {
        for (const client of open) client.destroy();
      }
    },
  };
}

/** The garbage of pgpool's start is collected within twelve seconds. It would make the clients seem smaller. */
async function leastOwnMemoryMb(pid: number): Promise<number> {
  let least = ownMemoryMb(pid);
  for (let seconds = 0; seconds < 15; seconds++) {
    await Bun.sleep(1000);
    least = Math.min(least, ownMemoryMb(pid));
  }
  return least;
}

/** What log-ins have left is collected when nobody comes any more: for ten seconds nothing was freed. */
async function untilSettled(pid: number): Promise<void> {
  let least = Number.POSITIVE_INFINITY;
  for (let quietSeconds = 0; quietSeconds < 10; quietSeconds++) {
    const now = memoryMb(pid);
    if (now < least - 1) quietSeconds = 0;
    least = Math.min(least, now);
    await Bun.sleep(1000);
  }
}

async function login(contender: Contender, setting: Setting): Promise<RawClient> {
  const client = await RawClient.connect({ host: "127.0.0.1", port: contender.port }, 60_000);
  if (setting.tls && (await client.requestTls()) !== "S") throw new Error("TLS was refused");
  const { error } = await client.login({
    user: benchRole[setting.auth],
    password: benchRole.password,
    database: "bench",
  });
  if (error !== undefined) throw new Error(`${contender.name}: ${error.M}`);
  return client;
}

/** A client that stops reading in the middle of a large answer must stop its backend as well. */
function stalledReader(setting: Setting): Case {
  return {
    name: named(setting, "copy out, client stalls"),
    setting,
    fresh: true,
    inTurns: false,
    direct: false,
    run: async (contender, context) => {
      const client = await login(contender, setting);
      try {
        const [row] = await client.rows("SELECT pg_backend_pid() AS pid");
        const pid = Object.values(row ?? {})[0];
        client.send(frame("Q", cString("COPY big TO STDOUT")));
        client.pause();
        await stays(async () => {
          const sql = `SELECT wait_event FROM pg_stat_activity WHERE pid = ${pid}`;
          return (await context.backend.value(sql, "bench")) === "ClientWrite";
        }, "the backend to wait for its client");
        return { memoryMb: contender.pid === undefined ? undefined : memoryMb(contender.pid) };
      } finally {
        client.destroy();
      }
    },
  };
}

/** A backend that stops reading in the middle of COPY IN must stop the client as well. */
function stalledServer(setting: Setting): Case {
  return {
    name: named(setting, "copy in, server stalls"),
    setting,
    fresh: true,
    inTurns: false,
    direct: false,
    run: async (contender, context) => {
      await context.backend.sql("TRUNCATE big_in", "bench");
      const client = await login(contender, setting);
      const [row] = await client.rows("SELECT pg_backend_pid() AS pid");
      const pid = Number(Object.values(row ?? {})[0]);
      const line = Buffer.from(`1\t${"x".repeat(990)}\n`);
      const chunk = Buffer.concat(Array.from({ length: 64 }, () => frame("d", line)));
      try {
        client.send(frame("Q", cString("COPY big_in FROM STDIN")));
        await client.until("G");
        process.kill(pid, "SIGSTOP");
        let leftMb = context.copyMb;
        // Each message has a kilobyte. When a megabyte was not accepted, the client stops too.
        const full = async () => {
          for (; client.unsent < 2 ** 20 && leftMb > 0; leftMb -= 1 / 16) client.send(chunk);
          return client.unsent >= 2 ** 20 || leftMb <= 0;
        };
        await stays(full, "the client to be stopped");
        return { memoryMb: contender.pid === undefined ? undefined : memoryMb(contender.pid) };
      } finally {
        process.kill(pid, "SIGCONT");
        client.destroy();
      }
    },
  };
}

/** Whether the value has stayed the same ten times. */
async function stays(fact: () => Promise<boolean>, what: string): Promise<void> {
  let times = 0;
  await eventually(
    async () => {
      times = (await fact()) ? times + 1 : 0;
      return times;
    },
    (count) => count >= 10,
    { deadlineMs: 60_000, what },
  );
}
