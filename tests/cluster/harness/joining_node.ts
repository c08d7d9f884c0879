/**
 * A node that joins a cluster of replicated servers by online recovery: scripts that copy it in the second
 * stage and wait where a test wants them to.
 */
import { existsSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { contentsOf } from "./contents.ts";
import { type Config, statuses } from "./failover_fixture.ts";
import {
  eventually,
  freePort,
  type Postgres,
  RawClient,
  runCommand,
  type Scope,
  superuser,
} from "./harness.ts";
import type { WatchdogNode } from "./watchdog_cluster.ts";

/** Where the server of the node that joins is to be, and what holds the second stage up. */
export type JoiningNode = {
  readonly port: number;
  readonly data: string;
  readonly gate: Gate;
  /** Stops that server, if it runs, and removes its data. */
  readonly discard: () => Promise<void>;
};

/** A script waits while it is shut, and may be turned back when it opens. */
export class Gate {
  readonly #shut: string;
  readonly #reached: string;
  readonly #closed: string;

  constructor(dir: string) {
    this.#shut = join(dir, "shut");
    this.#reached = join(dir, "reached");
    this.#closed = join(dir, "closed");
  }

  get script(): string {
    // Who sees that it is gone may undo what it has decided by.
    const wait = `touch ${this.#reached}; while [ -e ${this.#shut} ]; do sleep 0.1; done`;
    return `${wait}; [ ! -e ${this.#closed} ]; may_go=$?; rm ${this.#reached}; [ $may_go = 0 ] || exit 1`;
  }

  shut(): void {
    writeFileSync(this.#shut, "");
  }

  open(): void {
    rmSync(this.#shut, { force: true });
  }

  async untilReached(): Promise<void> {
    const what = "the second stage to begin";
    await eventually(() => existsSync(this.#reached), Boolean, { deadlineMs: 30_000, what });
  }

  /** Resolves when whoever waits has gone away, with nothing done. */
  async turnBack(): Promise<void> {
    writeFileSync(this.#closed, "");
    this.open();
    await eventually(() => !existsSync(this.#reached), Boolean, { what: "the script to end" });
    rmSync(this.#closed);
    this.shut();
  }
}

/** Scripts for `source` that copy it in the second stage: whatever is written then would be missing. */
export async function prepareJoining(scope: Scope, source: Postgres): Promise<JoiningNode> {
  const port = await freePort();
  const dir = scope.makeDir("joining");
  const data = join(dir, "data");
  const gate = new Gate(dir);
  const { bin } = source.install;
  scope.chownToOwner(dir);
  const put = (name: string, lines: readonly string[]) => {
    const path = join(source.dataDir, name);
    writeFileSync(path, ["#!/bin/sh", ...lines, ""].join("\n"), { mode: 0o755 });
    scope.chownToOwner(path);
  };
  put("stage2", [
    gate.script,
    `${bin}/pg_basebackup -h ${source.socketDir} -p "$4" -U ${superuser} -D "$3" -c fast || exit 1`,
    `echo "port = $6" >> "$3/postgresql.conf"`,
  ]);
  const log = join(dir, "log");
  put("pgpool_remote_start", [
    `exec ${bin}/pg_ctl -D "$2" -w -l ${log} start < /dev/null > /dev/null 2>&1`,
  ]);
  const discard = async () => {
    const stop = [`${bin}/pg_ctl`, "-D", data, "-m", "immediate", "stop"] as const;
    if (existsSync(join(data, "postmaster.pid"))) await runCommand(stop, { owner: scope.owner });
    rmSync(data, { recursive: true, force: true });
  };
  scope.defer(discard);
  return { port, data, gate, discard };
}

export const login = { user: superuser, database: "test" };

export async function contentsAt(port: number): Promise<readonly string[]> {
  return await RawClient.session({ host: "127.0.0.1", port }, login, contentsOf);
}

export const untilAll = (nodes: readonly WatchdogNode[], wanted: string) =>
  eventually(
    () => Promise.all(nodes.map(({ pgpool }) => statuses(pgpool))),
    (seen) => seen.every((each) => each === wanted),
    { deadlineMs: 60_000, what: `all to see the backends ${wanted}` },
  );

/** For the first of two servers, and the one that joins. */
export const joiningConfig = (source: Postgres, { data }: JoiningNode): Config => ({
  backend_clustering_mode: "native_replication",
  backend_data_directory0: source.dataDir,
  backend_data_directory1: data,
  recovery_user: superuser,
  recovery_2nd_stage_command: "stage2",
  recovery_timeout: 30,
  client_idle_limit_in_recovery: -1,
});
