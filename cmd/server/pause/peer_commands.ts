/** Coordinates PAUSE, RESUME and RELOAD with ON PEERS. */

import { randomUUID } from "node:crypto";
import { type NamedPeer, type PeerGroup, peerGroups } from "../../../core/config/peers.ts";
import type { Config } from "../../../core/config/schema.ts";
import { ConsoleError, type PeerCommand } from "../../../core/reports/console/command.ts";
import type { PeerStep, ReloadTarget, StepResult } from "../../../core/wire/peer_commands.ts";
import type { PeerLinks } from "./peer_links.ts";

type Deps = {
  readonly config: () => Config;
  readonly links: Pick<PeerLinks, "executeOn" | "executeHere">;
  /** Rejects with the code ENOTFOUND if the name does not exist. */
  readonly resolveHost: (host: string) => Promise<unknown>;
};

/** This pgpool or another. */
type Member = { readonly label: string; execute(step: PeerStep): Promise<StepResult> };

type Outcome = { readonly member: Member; readonly result: StepResult };

export class PeerCommands {
  readonly #deps: Deps;

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  /** Rejects with an error that names each pgpool that failed. */
  async execute(command: PeerCommand, signal: AbortSignal): Promise<void> {
    const checks = await this.#check(command.action);
    signal.throwIfAborted();
    if (command.action === "resume") {
      // One lost peer must not keep the clients of the others waiting.
      const resume = { kind: "resume", database: command.database } as const;
      const outcomes = checks.map((check) =>
        isFailure(check) ? check : run(check.member, resume),
      );
      return requireSuccess("RESUME", await Promise.all(outcomes), "Any others have resumed.");
    }
    requireSuccess(command.action.toUpperCase(), checks, "Nothing was changed.");
    requireSameTarget(checks);
    const members = checks.map(({ member }) => member);
    await (command.action === "pause" ? pause(members, command, signal) : reload(members));
  }

  /** Contacts each pgpool once, even if it is in two groups. This one comes first. */
  async #check(command: PeerCommand["action"]): Promise<readonly Outcome[]> {
    const { config, links } = this.#deps;
    const groups = peerGroups(config());
    if (groups.length === 0) {
      const detail = "List all pgpools in [peers] of pools_file, and set peer_id.";
      throw new ConsoleError("no peers are configured", { detail });
    }
    const step = { kind: "check", command } as const;
    const local: Member = { label: "this pgpool", execute: (each) => links.executeHere(each) };
    const checks = [await run(local, step)];
    for (const group of groups) {
      const known = checks.flatMap(({ result }) => (result.kind === "failed" ? [] : result.names));
      const others = group.members.filter(({ name }) => ![group.self, ...known].includes(name));
      const outcomes = others.map(async (peer) => {
        if (await this.#isAbsent(peer, group)) return [];
        const label = `${peer.name} (${peer.host}:${peer.port})`;
        return run({ label, execute: (each) => links.executeOn(peer, group, each) }, step);
      });
      checks.push(...(await Promise.all(outcomes)).flat());
    }
    return checks;
  }

  async #isAbsent(peer: NamedPeer, { self, members }: PeerGroup): Promise<boolean> {
    const own = members.find(({ name }) => name === self);
    if (peer.optional !== "on" || own === undefined) return false;
    const lookUp = ({ host }: NamedPeer) =>
      this.#deps.resolveHost(host).then(
        () => "found",
        (error: { readonly code?: string }) => error.code,
      );
    // A failed name server may give the same error, but then for this pgpool's name too.
    return (await lookUp(peer)) === "ENOTFOUND" && (await lookUp(own)) === "found";
  }
}

async function pause(
  members: readonly Member[],
  { database, durationMs }: PeerCommand,
  signal: AbortSignal,
): Promise<void> {
  const id = randomUUID();
  const deadline = performance.now() + (durationMs ?? Infinity);
  const poll = { kind: "await", id } as const;
  const withdrawals = new Map<Member, Promise<Outcome>>();
  const started = new Set<Member>();
  const withdraw = (member: Member) => {
    if (!withdrawals.has(member)) withdrawals.set(member, run(member, { kind: "withdraw", id }));
  };
  let isWithdrawn = false;
  const withdrawAll = () => {
    isWithdrawn = true;
    for (const member of started) withdraw(member);
  };
  const failures: Outcome[] = [];
  const record = (outcome: Outcome) => {
    if (!isFailure(outcome) || isWithdrawn) return;
    failures.push(outcome);
    // After the deadline each resumes by itself, and reports the sessions that it waited for.
    if (performance.now() < deadline - TIMER_SLACK_MS) withdrawAll();
  };
  const untilPaused = async (member: Member) => {
    let outcome = await run(member, { kind: "pause", id, database, durationMs });
    // Only now, or the withdrawal could overtake the pause.
    started.add(member);
    if (isWithdrawn) return withdraw(member);
    while (!isFailure(outcome) && !isWithdrawn) {
      outcome = await run(member, poll);
      if (outcome.result.kind === "done") break;
    }
    record(outcome);
  };
  signal.addEventListener("abort", withdrawAll);
  await Promise.all(members.map(untilPaused));
  // The first may have resumed or restarted while the last was waiting.
  if (!isWithdrawn && failures.length === 0)
    await Promise.all(members.map(async (member) => record(await run(member, poll))));
  signal.removeEventListener("abort", withdrawAll);
  if (!isWithdrawn && failures.length === 0) return;
  withdrawAll();
  const unconfirmed = (await Promise.all(withdrawals.values())).filter(isFailure);
  signal.throwIfAborted();
  const exceptions = unconfirmed.length === 0 ? "" : `, except perhaps ${labelsOf(unconfirmed)}`;
  requireSuccess("PAUSE", failures, `The pause was canceled everywhere${exceptions}.`);
}

/** A timer may fire slightly before `performance.now()` reaches its time. */
const TIMER_SLACK_MS = 20;

/** If only some pgpools moved, two primaries would take writes. */
function requireSameTarget(checks: readonly Outcome[]): void {
  const targets = checks.flatMap(({ member, result }) =>
    result.kind !== "failed" && result.target ? [{ ...result.target, label: member.label }] : [],
  );
  const moving = targets.find(({ isMove }) => isMove);
  if (moving === undefined || targets.every((target) => mayBeSameServer(target, moving))) return;
  const lines = targets.map(({ label, address }) => `${label} would write to ${address}`);
  throw new ConsoleError("RELOAD would leave the pgpools on different primaries", {
    detail: [...lines, "Nothing was changed."].join("\n"),
    hint: "Put the new servers in the configuration of every pgpool.",
  });
}

/** Each pgpool may have its own name for a server. */
const mayBeSameServer = (one: ReloadTarget, other: ReloadTarget): boolean =>
  one.serverId !== undefined && other.serverId !== undefined
    ? one.serverId === other.serverId
    : one.address === other.address || (one.isMove && other.isMove);

async function reload(members: readonly Member[]): Promise<void> {
  const reloadAll = (some: readonly Member[]) =>
    Promise.all(some.map((member) => run(member, { kind: "reload" })));
  // This pgpool goes first, since the others' certificates and rules probably have the same errors.
  requireSuccess("RELOAD", await reloadAll(members.slice(0, 1)), "No peer was reloaded.");
  requireSuccess("RELOAD", await reloadAll(members.slice(1)), "The others have reloaded.");
}

const run = async (member: Member, step: PeerStep): Promise<Outcome> => ({
  member,
  result: await member.execute(step),
});

const isFailure = ({ result }: Outcome): boolean => result.kind === "failed";

const labelsOf = (outcomes: readonly Outcome[]): string =>
  outcomes.map(({ member }) => member.label).join(", ");

function requireSuccess(verb: string, outcomes: readonly Outcome[], consequence: string): void {
  const reasons = outcomes.flatMap(({ member, result }) =>
    result.kind === "failed" ? [`${member.label}: ${result.message}`, result.detail ?? []] : [],
  );
  if (reasons.length === 0) return;
  throw new ConsoleError(`${verb} failed on ${labelsOf(outcomes.filter(isFailure))}`, {
    detail: [...reasons.flat(), consequence].join("\n"),
  });
}
