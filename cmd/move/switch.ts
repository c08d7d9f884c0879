/**
 * `pgpool move switch`. Both clusters are fenced while pgpool reloads. Before that a failure returns
 * to the source; afterwards the switch can only be completed.
 */

import { rowProblems, switchProblems, tablesToMove } from "../../core/move/checks.ts";
import { unsharedObjectsAtSwitch } from "../../core/move/differences.ts";
import type { MoveFacts } from "../../core/move/facts.ts";
import { phaseOf } from "../../core/move/phase.ts";
import { alteredTables, versionsOf } from "../../core/move/versions.ts";
import { commandText } from "../../core/reports/console/command.ts";
import { requireWritableSource } from "./copy.ts";
import { MoveFailed, withHint } from "./errors.ts";
import { fence, installTriggers, removeFence, unfence } from "./fence.ts";
import type { Job, Link } from "./job.ts";
import {
  catchUp,
  copySequences,
  publish,
  refreshMaterializedViews,
  subscribe,
  unpublish,
  unsubscribe,
  updateRecord,
} from "./replication.ts";
import type { Session } from "./session.ts";
import { findDifferingTables } from "./verify.ts";

export type SwitchOptions = {
  /** Runs a console command on pgpool. Aborting cancels a pending PAUSE. */
  readonly execute: (command: string, signal?: AbortSignal) => Promise<void>;
  readonly peers: boolean;
};

/** The rest of the pause is left for the reload or the rollback. */
const PAUSE_SHARE = 0.8;
const ROLLBACK_SECONDS = 30;
const RUN_AGAIN = "Correct the cause, and run this command again.";

export async function switchClusters(job: Job, options: SwitchOptions): Promise<string> {
  await job.lockSource();
  const facts = await job.readFacts();
  const phase = phaseOf(facts.databases);
  if (phase === "preparing") {
    requireWritableSource(facts);
    job.requireNone(switchProblems(facts));
    throw new MoveFailed("replication has not started", { hint: 'Run "pgpool move copy".' });
  }
  const links: Link[] = [];
  for (const { name } of facts.databases) links.push(await job.link(name));
  const operation = new Switch(job, facts, links, options);
  if (phase === "switched") {
    await operation.requireOnTarget();
    await operation.removeFence("target");
    return "clients already use the target";
  }
  await (phase === "committed" ? operation.resumeCommitted() : operation.run());
  return 'clients use the target; run "pgpool move finish" when you no longer need to go back';
}

class Switch {
  readonly #job: Job;
  readonly #facts: MoveFacts;
  readonly #links: readonly Link[];
  readonly #options: SwitchOptions;
  /** Unknown if the PAUSE was interrupted or an earlier command sent it. */
  #isPaused: boolean | "unknown" = false;
  #isCommitted = false;
  /** For the message of a timeout. */
  #step = "";

  constructor(job: Job, facts: MoveFacts, links: readonly Link[], options: SwitchOptions) {
    this.#job = job;
    this.#facts = facts;
    this.#links = links;
    this.#options = options;
  }

  async run(): Promise<void> {
    let reloadFailure: unknown;
    try {
      await this.#prepare();
      await this.#within(() => this.#pauseAndFence(), PAUSE_SHARE);
      await this.#job.uninterruptibly(async () => {
        reloadFailure = await this.#reload();
        await this.#openTarget();
      });
    } catch (error) {
      throw this.#isCommitted ? error : withHint(error, await this.#rollBack());
    }
    await this.#startReverseReplication();
    await this.removeFence("target");
    if (reloadFailure === undefined) return;
    throw withHint(
      reloadFailure,
      "The switch is complete, but a pgpool that has not reloaded rejects writes. Run PAUSE, RELOAD and RESUME there.",
    );
  }

  async resumeCommitted(): Promise<void> {
    await this.requireOnTarget();
    this.#isPaused = "unknown";
    await this.#job.uninterruptibly(() => this.#openTarget());
    await this.#startReverseReplication();
    await this.removeFence("target");
  }

  /** Drops the inactive triggers of the cluster in use. Writes do not depend on it, so a failure is a warning. */
  async removeFence(side: keyof Link): Promise<void> {
    if (await this.#inNewSessions(side, this.#job.options.timeoutSeconds, removeFence)) return;
    this.#job.options.warn(
      `WARNING:  inactive triggers may remain on the ${side} until "pgpool move switch" or "pgpool move finish" runs`,
    );
  }

  requireOnTarget(): Promise<void> {
    const { serverId } = this.#facts.target;
    return this.#options.execute(`CHECK_MOVE ${serverId} ${serverId}`);
  }

  /** Does everything that needs no pause. */
  async #prepare(): Promise<void> {
    const { source, target, databases } = this.#facts;
    // A command that was killed may have left the source fenced.
    await this.#forEach(async (link) => {
      await unsubscribe(link.source);
      await unfence(link.source);
    });
    this.#job.requireNone(switchProblems(this.#facts));
    await this.#forEach((link) => unpublish(link.target));
    await this.#checkPgpool(source.serverId, target.serverId);
    this.#begin("publishing the tables of the target");
    await this.#within(() =>
      this.#forEach(async (link, at) => {
        await installTriggers(link.target);
        const pair = databases[at];
        if (pair !== undefined) await publish(link.target, tablesToMove(pair.source));
      }),
    );
    await this.#within(() => this.#catchUp());
    await this.#verifyAlteredTables();
    this.#begin("refreshing materialized views");
    await this.#forEach((link) => refreshMaterializedViews(link.source, link.target));
    // Otherwise all clients would be paused until a long transaction ends.
    this.#begin("waiting for open write transactions");
    await this.#within(() => this.#forEach((link) => link.source.waitForWriters()));
    await this.#within(() => this.#catchUp());
  }

  async #verifyAlteredTables(): Promise<void> {
    const problems: string[] = [];
    for (const pair of this.#facts.databases) {
      const differing = await findDifferingTables(this.#job, pair);
      problems.push(...rowProblems(pair, differing));
      const equal = alteredTables(pair).filter((table) => !differing.includes(table));
      const { target } = await this.#job.link(pair.name);
      if (equal.length > 0) await updateRecord(target, { verified: versionsOf(pair, equal) });
    }
    this.#job.requireNone(problems);
  }

  async #pauseAndFence(): Promise<void> {
    const { execute, peers } = this.#options;
    const { timeoutSeconds } = this.#job.options;
    this.#begin("pausing clients");
    try {
      await execute(
        commandText("PAUSE", { duration: `${timeoutSeconds}s`, peers }),
        this.#job.signal,
      );
      this.#isPaused = true;
    } catch (error) {
      // If pgpool refused, any pause belongs to another session.
      if (this.#job.signal.aborted) this.#isPaused = "unknown";
      throw error;
    }
    this.#begin("fencing the source");
    await this.#forEach(({ source }) => fence(source));
    // Only now is the schema final.
    const facts = await this.#job.readFacts();
    this.#job.requireNone(switchProblems(facts));
    this.#requireSameTables(facts);
    await this.#catchUp();
    this.#begin("copying sequences and preparing the reverse replication");
    await this.#forEach(async ({ source, target }, at) => {
      await copySequences(source, target);
      const pair = facts.databases[at];
      if (pair === undefined) return;
      await subscribe(source, target, { copiesData: false });
      await updateRecord(source, {
        unshared: unsharedObjectsAtSwitch(facts, pair),
        verified: versionsOf(pair),
      });
    });
    await this.#checkPgpool(facts.source.serverId, facts.target.serverId);
  }

  /** The reverse publication and the comparison of rows used the earlier facts. */
  #requireSameTables(facts: MoveFacts): void {
    const tablesOf = ({ databases }: MoveFacts) =>
      JSON.stringify(
        databases.map(({ name, source }) => [
          name,
          tablesToMove(source).map((table) => table.name),
        ]),
      );
    if (tablesOf(facts) !== tablesOf(this.#facts))
      throw new MoveFailed("a table or database was added or dropped during the switch");
    const [altered] = facts.databases.flatMap(alteredTables);
    if (altered !== undefined)
      throw new MoveFailed(`table ${altered.name} was altered during the switch`);
  }

  /** Rejects if the reload failed here. Resolves to an error if some pgpool may have stayed. */
  async #reload(): Promise<unknown> {
    const { execute, peers } = this.#options;
    this.#begin("reloading pgpool");
    const errorOf = (work: Promise<void>) => work.catch((error: unknown) => error);
    const reloadError = await errorOf(execute(commandText("RELOAD", { peers })));
    const checkError = await errorOf(this.requireOnTarget());
    // Peers reload only after this pgpool has.
    if (reloadError !== undefined && checkError !== undefined) throw reloadError;
    return reloadError ?? checkError;
  }

  async #openTarget(): Promise<void> {
    this.#isCommitted = true;
    try {
      await this.#forEach(async ({ target }) => {
        await unsubscribe(target);
        await unfence(target);
      });
    } catch (error) {
      throw withHint(
        error,
        `Clients use the target, which has all rows but may reject writes. ${RUN_AGAIN}`,
      );
    } finally {
      await this.#resume();
    }
  }

  async #startReverseReplication(): Promise<void> {
    try {
      await this.#forEach(async ({ source }) => {
        await source.commitLocally();
        await unpublish(source);
        await source.rows("ALTER SUBSCRIPTION pgpool_move ENABLE");
      });
    } catch (error) {
      throw withHint(
        error,
        `Clients use the target, but it does not replicate to the source yet. ${RUN_AGAIN}`,
      );
    }
  }

  /** Resolves to a hint. */
  async #rollBack(): Promise<string> {
    const isWritable = await this.#inNewSessions("source", ROLLBACK_SECONDS, async (source) => {
      await unfence(source);
      await unsubscribe(source);
    });
    await this.#resume();
    await this.#inNewSessions("target", ROLLBACK_SECONDS, async (target) => {
      await target.commitLocally();
      await unpublish(target);
    });
    if (isWritable) await this.removeFence("source");
    return isWritable
      ? `The switch was canceled: the source has all rows and accepts writes. ${RUN_AGAIN}`
      : `The source has all rows, but may reject writes. ${RUN_AGAIN}`;
  }

  /** The job's sessions may be broken or interrupted. Prints failures, and resolves to false after any. */
  async #inNewSessions(
    side: keyof Link,
    seconds: number,
    work: (session: Session) => Promise<void>,
  ): Promise<boolean> {
    const signal = AbortSignal.timeout(seconds * 1000);
    const results = await Promise.allSettled(
      this.#links.map(async (link) => {
        const session = await link[side].reopen(signal);
        await work(session).finally(() => session.close());
      }),
    );
    const failures = results.filter((result) => result.status === "rejected");
    for (const { reason } of failures) this.#warn(reason);
    return failures.length === 0;
  }

  #warn({ message, detail }: MoveFailed): void {
    this.#job.options.warn(`WARNING:  ${message}${detail ? `\nDETAIL:  ${detail}` : ""}`);
  }

  async #resume(): Promise<void> {
    if (this.#isPaused === false) return;
    const { execute, peers } = this.#options;
    this.#begin("resuming clients");
    await execute(commandText("RESUME", { peers })).catch((error: MoveFailed) => {
      // An interrupted PAUSE usually cancels itself, and any other ends at its deadline.
      if (this.#isPaused === true) this.#warn(error);
    });
  }

  async #checkPgpool(from: string, to: string): Promise<void> {
    await this.#options.execute(`CHECK_MOVE ${from} ${to}`, this.#job.signal);
  }

  async #catchUp(): Promise<void> {
    this.#begin("waiting for the target to apply all changes");
    await this.#forEach(({ source, target }) => catchUp(source, target));
  }

  /** Waits for all databases even after a failure, so that nothing runs during the rollback. */
  async #forEach(work: (link: Link, at: number) => Promise<void>): Promise<void> {
    for (const result of await Promise.allSettled(this.#links.map(work)))
      if (result.status === "rejected") throw result.reason;
  }

  #begin(step: string): void {
    this.#step = step;
    this.#job.options.print(step);
  }

  #within(work: () => Promise<void>, share?: number): Promise<void> {
    return this.#job.within(() => this.#step, work, share);
  }
}
