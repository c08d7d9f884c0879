/**
 * Executes built-in failover (failover_method = promote). Caches the primary's state while it is
 * up. When it is lost, probes the standbys, promotes one with pg_promote() and repoints the others
 * with ALTER SYSTEM. core/cluster/promotion.ts makes the decision.
 */

import { BackendRefused } from "../../core/auth/client.ts";
import type { Log } from "../../core/base/ports.ts";
import { type BackendNode, type ClusterState, isLive, type NodeId } from "../../core/base/state.ts";
import {
  type Conninfo,
  formatConninfo,
  parseConninfo,
  redirected,
  serversOf,
} from "../../core/cluster/conninfo.ts";
import type { LostPrimary } from "../../core/cluster/failover.ts";
import { lsnOf } from "../../core/cluster/lsn.ts";
import { decidePromotion } from "../../core/cluster/promotion.ts";
import type {
  Fence,
  OldPrimary,
  PrimaryMemory,
  StandbyReport,
} from "../../core/cluster/promotion_facts.ts";
import { withFormerStandbys } from "../../core/cluster/synchronous.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows } from "../backend/backend_query.ts";
import {
  type Asker,
  failingOf,
  isSerializableStandby,
  type ProbeWorld,
  pause,
  reasonOf,
  withBackend,
} from "../backend/connection.ts";
import { takesWrites } from "../backend/server_questions.ts";
import { type Address, backendAt } from "./places.ts";

export type PromotionPorts = {
  readonly world: ProbeWorld;
  readonly state: () => ClusterState;
  readonly log: Log;
  /** With a watchdog all pgpools share the node statuses, and only the leader promotes. */
  readonly hasWatchdog: boolean;
  /** Queues an attach request. `asBefore`: the node is the lost primary. */
  readonly attach: (node: NodeId, asBefore: boolean) => void;
  /** Runs fence_command for the lost primary and its successor; true when it has succeeded. */
  readonly fence: (lost: NodeId, heir: NodeId) => Promise<boolean>;
};

/** How often `PrimaryInfo` is refreshed. */
const LEARN_MS = 2000;
const QUESTION_MS = 3000;
/** Timeout for pg_promote(). */
const PROMOTE_SECONDS = 60;
/** Retry policy when a promotion is likely to become possible soon. */
const SOON_MS = 20;
const SOON_TRIES = 100;
const PROMOTED_MS = 5;
/** How long a contested promotion is deferred, so that another pgpool's promotion becomes visible. */
const CONTESTED_MS = 3000;

export class Promotion {
  readonly #ports: PromotionPorts;
  readonly #stop = new AbortController();
  #memory: PrimaryMemory | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #learning = false;
  #learnAgain = false;
  /** The node that pg_promote() was called on, while its result is unknown. */
  #told: NodeId | undefined;
  /** The lost primary that fence_command has shut down, while it has no successor. */
  #fenced: NodeId | undefined;
  /** Standbys that may not follow the primary yet, with the last error. */
  readonly #astray = new Map<NodeId, Astray>();
  #said = "";
  #complaint = "";

  constructor(ports: PromotionPorts) {
    this.#ports = ports;
  }

  start(): void {
    void this.#learn();
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
    clearTimeout(this.#timer);
  }

  /**
   * Tries once to promote a standby. Undefined when that is not safe or has failed; the reason is logged.
   */
  async elect(lost: LostPrimary): Promise<NodeId | undefined> {
    let mayDefer = !this.#ports.hasWatchdog;
    for (let tries = 1; ; tries++) {
      const decision = decidePromotion(await this.#facts(lost));
      if (this.#stop.signal.aborted) return undefined;
      switch (decision.kind) {
        case "return":
          this.#ports.log.write("LOG", `the primary answers again: node ${lost.node}`);
          this.#fenced = undefined;
          this.#ports.attach(lost.node, true);
          return undefined;
        case "attach":
          this.#ports.log.write("LOG", `attaching node ${decision.node} for failover`, {
            detail: decision.why,
          });
          this.#ports.attach(decision.node, false);
          return undefined;
        case "fence":
          if (!(await this.#ports.fence(lost.node, decision.node))) {
            this.#say(`fence_command did not succeed for node ${lost.node}`);
            return undefined;
          }
          this.#fenced = lost.node;
          continue; // probe the standbys again, since they may have received more WAL
        case "promote":
          if (decision.isContested && mayDefer) {
            mayDefer = false;
            await pause(CONTESTED_MS, this.#stop.signal);
            continue;
          }
          this.#said = "";
          return await this.#promote(decision.node, decision.why);
        case "wait":
          if (decision.soon && tries < SOON_TRIES) {
            await pause(SOON_MS, this.#stop.signal);
            continue;
          }
          this.#say(decision.why);
          return undefined;
      }
    }
  }

  /** Suppresses consecutive duplicates. */
  #say(why: string): void {
    if (this.#said === why) return;
    this.#said = why;
    this.#ports.log.write("WARNING", "no standby is promoted", { detail: why });
  }

  // ---------------------------------------------------------------- primary monitoring

  /** Called when the primary is lost or replaced. A new one is queried immediately. */
  primaryChanged(): void {
    this.#fenced = undefined;
    if (this.#ports.state().primary !== undefined) this.#told = undefined;
    if (this.#learning) this.#learnAgain = true;
    else if (this.#timer !== undefined) void this.#learn();
  }

  /** Nodes were attached. A standby among them may still follow an old primary. */
  joined(nodes: readonly NodeId[]): void {
    for (const node of nodes) this.#astray.set(node, { when: "its source is down" });
  }

  async #learn(): Promise<void> {
    clearTimeout(this.#timer);
    this.#learning = true;
    this.#learnAgain = false;
    const { primary, ongoing } = this.#ports.state();
    if (this.#isWanted && primary !== undefined) {
      const learnt = await this.#ask(primary, memoryOf).catch((error) => {
        this.#complain(primary, reasonOf(error));
        return undefined;
      });
      // Keep the cached info if the primary does not respond.
      if (learnt !== undefined && this.#ports.state().primary === primary) this.#remember(learnt);
      if (ongoing === undefined) void this.#leadAstray(primary);
    }
    this.#learning = false;
    if (this.#stop.signal.aborted) return;
    if (this.#learnAgain) void this.#learn();
    else this.#timer = setTimeout(() => void this.#learn(), LEARN_MS);
  }

  get #isWanted(): boolean {
    const { failover_method: method } = this.#ports.world.config();
    return method === "promote" && this.#ports.state().mode === "streaming_replication";
  }

  /** Warns once for each reason that a promotion would not be possible. */
  #complain(node: NodeId, reason: string): void {
    if (reason === this.#complaint || this.#stop.signal.aborted) return;
    this.#complaint = reason;
    const message = `node ${node} could not be asked what a promotion would have to know`;
    this.#ports.log.write("WARNING", message, { detail: reason });
  }

  /** Caches the primary info and logs changes. */
  #remember({ lsn, ...learnt }: PrimaryAnswer): void {
    const { node, timeline, syncNames } = learnt;
    const before = this.#memory;
    const standbys = this.#ports.world
      .config()
      .backends.filter((each) => isUsed(each) && each.id !== node);
    const names = standbys.map(({ application_name }) => application_name);
    this.#memory = withFormerStandbys(learnt, lsn, before, names);
    this.#complaint = "";
    const same =
      before?.node === node && before.timeline === timeline && before.syncNames === syncNames;
    if (same) return;
    const promise = syncNames === "" ? "asynchronous" : `synchronous with ${syncNames}`;
    const detail = `timeline ${timeline}, ${promise}`;
    this.#ports.log.write("LOG", `if node ${node} is lost a standby will be promoted`, { detail });
  }

  // ---------------------------------------------------------------- promotion

  async #facts(lost: LostPrimary) {
    const state = this.#ports.state();
    const { backends, fence_command: fencing } = this.#ports.world.config();
    const fence: Fence = this.#fenced === lost.node ? "done" : fencing === "" ? "none" : "possible";
    const nodes = state.nodes.filter(({ id, port }) => port !== 0 && id !== lost.node);
    const live = nodes.filter(isLive);
    // Detached nodes come first: they often time out, which would make the other results stale.
    const detached = await this.#reportsOf(
      nodes.filter((node) => !isLive(node)),
      nodes,
    );
    const [oldPrimary, told, attached] = await Promise.all([
      this.#look(lost.node),
      this.#lookAtTold(lost.node),
      this.#reportsOf(live, live),
    ]);
    return {
      lost: lost.node,
      lostName: backends[lost.node]?.application_name ?? "",
      mayReturn: lost.mayReturn,
      oldPrimary,
      told,
      fence,
      memory: this.#memory?.node === lost.node ? this.#memory : undefined,
      standbys: attached.filter(({ inRecovery }) => inRecovery),
      detached: detached.filter(({ inRecovery }) => inRecovery),
      primaries: [...attached, ...detached].filter(({ inRecovery }) => !inRecovery),
      others: backends
        .filter(({ id, port }) => port !== 0 && id !== lost.node)
        .map(({ id, application_name: applicationName }) => ({ node: id, applicationName })),
    };
  }

  /** Omits nodes that do not respond. A WAL source other than `upstreams` may be the old primary. */
  async #reportsOf(nodes: readonly BackendNode[], upstreams: readonly BackendNode[]) {
    const reports = nodes.map(async ({ id, status, isRetired }) => {
      const report = await this.#reportOf(id, upstreams);
      const mayAttach = status === "down" && isRetired !== true && !this.#ports.hasWatchdog;
      return report === undefined ? [] : [{ ...report, mayAttach }];
    });
    return (await Promise.all(reports)).flat();
  }

  async #reportOf(
    id: NodeId,
    upstreams: readonly BackendNode[],
  ): Promise<ServerReport | undefined> {
    const said = await this.#ask(id, reportOf).catch((error: unknown) => {
      if (error instanceof BackendRefused) this.#complain(id, reasonOf(error));
      return undefined;
    });
    if (said === undefined) return undefined;
    const { source, ...report } = said;
    if (source === undefined) return { ...report, streaming: false };
    // If the source is hidden, it may be the old primary.
    if (source === "hidden") return { ...report, streaming: true, isSourceHidden: true };
    return { ...report, streaming: (await backendAt(source, id, upstreams)) === undefined };
  }

  /** Probes the old primary, or the target of a pending promotion. */
  async #look(node: NodeId): Promise<OldPrimary> {
    try {
      const inRecovery = await this.#ask(node, async (backend) => !(await takesWrites(backend)));
      return { kind: inRecovery ? "standby" : "primary" };
    } catch (error) {
      const [failing, why] = [failingOf(error), reasonOf(error)];
      if (failing === "refused") return { kind: "refused" };
      if (failing === "unseen") return { kind: "unseen", why };
      return { kind: "unclear", why, lives: failing === "alive" };
    }
  }

  async #lookAtTold(lost: NodeId) {
    // the promotion was successful, and now this primary is lost
    if (this.#told === lost) this.#told = undefined;
    const node = this.#told;
    return node === undefined ? undefined : { node, found: await this.#look(node) };
  }

  async #promote(node: NodeId, why: string): Promise<NodeId | undefined> {
    const { log, world } = this.#ports;
    log.write("LOG", `promoting node ${node}`, { detail: why });
    const others = this.#ports
      .state()
      .nodes.filter((each) => isLive(each) && each.id !== node)
      .map(({ id }) => id);
    try {
      // The slots for the other standbys must exist before the new primary writes WAL.
      const slots = await this.#slotsOf(others);
      const limitMs = (PROMOTE_SECONDS + 10) * 1000;
      const done = await this.#ask(
        node,
        async (backend) => {
          for (const slot of slots) await this.#makeSlot(backend, slot);
          this.#told = node;
          return await promoted(backend);
        },
        limitMs,
      );
      if (!done) {
        log.write("WARNING", `node ${node} did not become the primary in time`);
        return undefined;
      }
    } catch (error) {
      log.write("WARNING", `node ${node} could not be promoted`, { detail: reasonOf(error) });
      return undefined;
    }
    log.write("LOG", `node ${node} is promoted`);
    this.#told = undefined;
    this.#fenced = undefined;
    this.#astray.clear();
    if (world.config().follow_primary_command === "") {
      for (const other of others) this.#astray.set(other, { when: "at once" });
      void this.#leadAstray(node);
    }
    return node;
  }

  /**
   * Without a slot a standby can only follow as long as wal_keep_size allows. An error here must not
   * prevent the promotion.
   */
  async #makeSlot(backend: Backend, name: string): Promise<void> {
    try {
      await queryRows(
        backend,
        `SELECT pg_catalog.pg_create_physical_replication_slot(${literal(name)}, true)
         WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = ${literal(name)})`,
      );
    } catch (error) {
      if (!(error instanceof BackendRefused) || isSerializableStandby(error)) throw error;
      const message = `replication slot "${name}" could not be made on node ${backend.node}`;
      this.#ports.log.write("WARNING", message, { detail: reasonOf(error) });
    }
  }

  async #slotsOf(nodes: readonly NodeId[]): Promise<readonly string[]> {
    const names = await Promise.all(
      nodes.map((node) =>
        this.#ask(node, async (backend) => {
          const [row] = await queryRows(
            backend,
            "SELECT pg_catalog.current_setting('primary_slot_name')",
          );
          return row?.[0] ?? "";
        }).catch(() => ""),
      ),
    );
    return names.filter((name) => name !== "");
  }

  // ---------------------------------------------------------------- repointing standbys

  /** Also covers standbys that were unreachable earlier or attached later. */
  async #leadAstray(primary: NodeId): Promise<void> {
    const { state, world } = this.#ports;
    if (this.#leading || world.config().follow_primary_command !== "") return;
    this.#leading = true;
    const led = [...this.#astray.keys()].map(async (node) => {
      const status = state().nodes[node];
      if (node === primary || status === undefined || !isLive(status)) this.#astray.delete(node);
      else await this.#lead(node, primary);
    });
    await Promise.all(led);
    this.#leading = false;
  }
  #leading = false;

  /** Makes a standby stream from `primary`. The other settings in its conninfo stay the same. */
  async #lead(node: NodeId, primary: NodeId): Promise<void> {
    const { log, world } = this.#ports;
    const target = world.config().backends[primary];
    const astray = this.#astray.get(node);
    if (target === undefined || astray === undefined) return;
    try {
      const led = await this.#ask(node, async (backend) => {
        const [row] = await queryRows(backend, followingSql);
        if (row?.[0] !== "t") return false; // a false primary is detached elsewhere
        const conninfo = parseConninfo(row[1] ?? "");
        if (conninfo === undefined) throw new Error("its primary_conninfo is not understood");
        const mayStay = astray.when === "its source is down";
        if (mayStay && !(await this.#isDown(conninfo, node))) return false;
        const text = formatConninfo(redirected(conninfo, target.hostname, target.port));
        await queryRows(backend, `ALTER SYSTEM SET primary_conninfo = ${literal(text)}`);
        if (row[2] !== "t") throw new Error("before PostgreSQL 13 it needs a restart to follow");
        await queryRows(backend, "SELECT pg_catalog.pg_reload_conf()");
        return true;
      });
      if (this.#astray.get(node) === astray) this.#astray.delete(node);
      if (led) log.write("LOG", `node ${node} follows node ${primary}`);
    } catch (error) {
      const said = reasonOf(error);
      if (said === astray.said || this.#stop.signal.aborted) return;
      this.#astray.set(node, { ...astray, said });
      const message = `node ${node} could not be led to the new primary ${primary}`;
      log.write("WARNING", message, { detail: said });
    }
  }

  /** Whether the conninfo refers to a node that is not in use. */
  async #isDown(conninfo: Conninfo, saidBy: NodeId): Promise<boolean> {
    const { nodes } = this.#ports.state();
    const servers = serversOf(conninfo);
    const ids = await Promise.all(servers.map((server) => backendAt(server, saidBy, nodes)));
    const named = nodes.filter(({ id }) => ids.includes(id));
    return named.length > 0 && !named.some(isLive);
  }

  async #ask<T>(
    node: NodeId,
    ask: (backend: Backend) => Promise<T>,
    limitMs = QUESTION_MS,
  ): Promise<T> {
    const { world } = this.#ports;
    const limit = { limitMs, signal: this.#stop.signal };
    return await withBackend(world, node, promoter(world.config()), limit, ask);
  }
}

type Astray = {
  readonly when: "at once" | "its source is down";
  /** The last logged error. */
  readonly said?: string;
};

const followingSql = `SELECT pg_catalog.pg_is_in_recovery(),
  pg_catalog.current_setting('primary_conninfo'),
  pg_catalog.current_setting('server_version_num')::int >= 130000`;

/** The user for promotions: recovery_user, which is a superuser, else sr_check_user. */
function promoter(config: Config): Asker {
  const recovers = config.recovery_user !== "";
  return {
    user: recovers ? config.recovery_user : config.sr_check_user,
    password: recovers ? config.recovery_password : config.sr_check_password,
    database: recovers ? config.recovery_database || "postgres" : config.sr_check_database,
    applicationName: "pgpool",
    parameter: recovers ? "recovery_user" : "sr_check_user",
  };
}

type PrimaryAnswer = PrimaryMemory & { readonly lsn: bigint };

async function memoryOf(backend: Backend): Promise<PrimaryAnswer | undefined> {
  const [row] = await queryRows(
    backend,
    `SELECT NOT pg_catalog.pg_is_in_recovery(),
       (SELECT system_identifier FROM pg_catalog.pg_control_system()),
       CASE WHEN NOT pg_catalog.pg_is_in_recovery()
         THEN substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) END,
       pg_catalog.current_setting('synchronous_standby_names')`,
  );
  if (row?.[0] !== "t") return undefined;
  const rows = await queryRows(
    backend,
    "SELECT application_name, sync_state FROM pg_catalog.pg_stat_replication",
  );
  // Queried last, so that the LSN covers every commit acknowledged by a standby that has
  // disconnected.
  const [flushed] = await queryRows(backend, "SELECT pg_catalog.pg_current_wal_flush_lsn()");
  return {
    lsn: lsnOf(flushed?.[0]) ?? 0n,
    node: backend.node,
    systemIdentifier: row[1] ?? "",
    timeline: Number.parseInt(row[2] ?? "0", 16),
    syncNames: row[3] ?? "",
    syncStates: new Map(rows.map(([name, state]) => [name ?? "", state ?? ""])),
  };
}

const targetSettings = ["", "_lsn", "_name", "_time", "_xid"].map((end) => `recovery_target${end}`);

/**
 * Reports the newest timeline the standby has reached. The control file lags until the next
 * restartpoint, minutes later, and an exited walreceiver shows nothing, but received WAL file names
 * start with the timeline. (A history file proves nothing: a standby fetches it even if it cannot
 * follow.) A standby requests WAL only after replaying all it had at startup.
 */
const reportSql = `SELECT pg_catalog.pg_is_in_recovery(),
  (SELECT system_identifier FROM pg_catalog.pg_control_system()),
  GREATEST((SELECT received_tli FROM pg_catalog.pg_stat_wal_receiver),
    (SELECT timeline_id FROM pg_catalog.pg_control_checkpoint()),
    (SELECT min_recovery_end_timeline FROM pg_catalog.pg_control_recovery()),
    (SELECT max(('x' || substr(name, 1, 8))::bit(32)::int)
      FROM pg_catalog.pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$')),
  GREATEST(pg_catalog.pg_last_wal_receive_lsn(), pg_catalog.pg_last_wal_replay_lsn()),
  pg_catalog.has_function_privilege('pg_catalog.pg_promote(boolean, integer)', 'execute'),
  receiver.pid IS NOT NULL AND COALESCE(receiver.status, 'streaming') = 'streaming',
  receiver.sender_host, receiver.sender_port,
  pg_catalog.concat(${targetSettings.map((name) => `pg_catalog.current_setting('${name}')`)}) <> '',
  pg_catalog.pg_last_wal_receive_lsn() IS NULL AND CASE WHEN pg_catalog.pg_has_role('pg_read_all_settings', 'USAGE')
    THEN pg_catalog.current_setting('primary_conninfo') <> '' ELSE true END
  FROM (SELECT) AS this LEFT JOIN pg_catalog.pg_stat_wal_receiver AS receiver ON true`;

type ServerReport = StandbyReport & { readonly inRecovery: boolean };

type Said = Omit<ServerReport, "streaming"> & {
  /** The upstream server; undefined if not streaming, "hidden" if the user lacks the privilege. */
  readonly source: Address | "hidden" | undefined;
};

async function reportOf(backend: Backend): Promise<Said | undefined> {
  const [row] = await queryRows(backend, reportSql);
  const inRecovery = row?.[0] === "t";
  const lsn = inRecovery ? lsnOf(row[3]) : 0n;
  if (row === undefined || lsn === undefined) return undefined;
  const [host, port] = [row[6], Number(row[7])];
  const source = host === undefined || !(port > 0) ? "hidden" : { host, port };
  return {
    node: backend.node,
    systemIdentifier: row[1] ?? "",
    timeline: Number(row[2] ?? 0),
    inRecovery,
    lsn,
    source: row[5] === "t" ? source : undefined,
    mayPromote: row[4] === "t",
    hasTarget: row[8] === "t",
    isEndUnknown: row[9] === "t",
  };
}

/**
 * Polls for completion, since pg_promote() itself checks only ten times a second. Returns false on
 * timeout.
 */
export async function promoted(backend: Backend): Promise<boolean> {
  const end = performance.now() + PROMOTE_SECONDS * 1000;
  // Since PostgreSQL 13, promotion resumes paused replay automatically.
  if (backend.major === 12) {
    // These are two statements, since the second one needs a privilege even when it calls nothing.
    const [row] = await queryRows(backend, "SELECT pg_catalog.pg_is_wal_replay_paused()");
    if (row?.[0] === "t") await queryRows(backend, "SELECT pg_catalog.pg_wal_replay_resume()");
  }
  await queryRows(backend, "SELECT pg_catalog.pg_promote(false)");
  for (;;) {
    if (await takesWrites(backend)) return true;
    if (performance.now() >= end) return false;
    await new Promise((resolve) => setTimeout(resolve, PROMOTED_MS));
  }
}

/** A string constant, whatever standard_conforming_strings is. */
const literal = (text: string): string =>
  ` E'${text.replaceAll("\\", "\\\\").replaceAll("'", "''")}'`;
