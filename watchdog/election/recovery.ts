/**
 * Online recovery in native replication with a watchdog. While one node recovers a backend, all
 * nodes must block clients, or the backend would miss their writes.
 *
 * The recovering node resends START RECOVERY periodically. A peer blocks clients until END RECOVERY
 * or a timeout, and then rejects that recovery. A final START RECOVERY therefore verifies it: a
 * rejection means that a peer admitted clients.
 */
import { type FunctionCall, NO_SECRETS } from "../protocol/bodies.ts";
import type { ReceivedMessage } from "../protocol/wire.ts";
import { type ElectionStep, isReachable, TIMES } from "./election_step.ts";
import type { NotifiedNode, Remote, RemoteRecovery, Watchdog, WatchdogResponse } from "./node.ts";

/** Whether this node or another one recovers a backend. */
export const isInRecovery = ({ recovery, hold }: Pick<Watchdog, "recovery" | "hold">): boolean =>
  recovery?.isOver === false || hold?.isOver === false;

/** Whether START RECOVERY has been repeated, and END RECOVERY not sent yet. */
export const isStartResent = ({ recovery }: Pick<Watchdog, "recovery">): boolean =>
  recovery?.isOver === false && recovery.saidAt > recovery.since;

// ---------------------------------------------------------------- local recovery

/** Handles local requests to start, confirm (before the attach) or end a recovery. */
export function handleRecoveryRequest(
  step: ElectionStep,
  client: number,
  call: FunctionCall,
): WatchdogResponse | undefined {
  switch (call.name) {
    case "START_RECOVERY":
      return start(step, client, call.flags);
    case "CONFIRM_RECOVERY":
      return confirm(step, client);
    case "END_RECOVERY":
      return end(step, client);
    default:
      return { kind: "bad" };
  }
}

/** `number` is random, so that it differs from those of all other recoveries. */
function start(step: ElectionStep, client: number, number: number): WatchdogResponse | undefined {
  const { node, now } = step;
  if (node.state !== "STANDBY" && node.state !== "LEADER") return { kind: "in_transition" };
  if (isInRecovery(node)) return { kind: "bad" };
  const others = step.active();
  const seconds = Math.max(0, step.rules.recoveryTimeoutS) + TIMES.reply;
  step.command({ kind: "recovery", client }, messageOf("START_RECOVERY", number), others, seconds);
  node.recovery = {
    number,
    id: node.lastId,
    since: now,
    saidAt: now,
    told: others.map(({ id }) => ({ node: id, since: now, isHeld: false })),
    doubt: undefined,
    isOver: false,
  };
  for (const remote of step.remotes) if (isPartitioned(remote)) warnPartitioned(step, remote);
  return others.length > 0 ? undefined : completeLocally(step);
}

/** Drops the last command, which had no recipients. */
function completeLocally({ node }: ElectionStep): WatchdogResponse {
  node.commands = node.commands.slice(0, -1);
  return { kind: "ok" };
}

/**
 * Resends START RECOVERY. A node that admitted clients rejects it, and a lost node does not
 * respond.
 */
function confirm(step: ElectionStep, client: number): WatchdogResponse | undefined {
  const { recovery } = step.node;
  if (recovery?.isOver !== false || unquiescedNode(step.node) !== undefined) return { kind: "bad" };
  const told = step.remotes.filter(({ id }) => notifiedNode(step, id) !== undefined);
  if (told.length === 0) return { kind: "ok" };
  const message = messageOf("START_RECOVERY", recovery.number);
  step.command({ kind: "recovery_check", client }, message, told, TIMES.reply);
  return undefined;
}

function end(step: ElectionStep, client: number): WatchdogResponse | undefined {
  const { node } = step;
  if (node.recovery?.isOver !== false) return { kind: "ok" };
  const { number } = node.recovery;
  const others = step.remotes.filter(isReachable);
  const message = messageOf("END_RECOVERY", number);
  step.command({ kind: "recovery", client }, message, others, TIMES.reply);
  // An unresponsive node gets END RECOVERY again on reconnect.
  const told = step.remotes.map(({ id }) => ({ node: id, since: step.now, isHeld: true }));
  node.recovery = { ...node.recovery, id: node.lastId, told, isOver: true };
  return others.length > 0 ? undefined : completeLocally(step);
}

/** The number is sent in the flags, which Pgpool-II 4.3.5 ignores here. */
const messageOf = (name: "START_RECOVERY" | "END_RECOVERY", number: number) =>
  ({ kind: "online_recovery", call: { ...NO_SECRETS, name, flags: number, nodes: [] } }) as const;

/** Whether the node may have clients but cannot be reached. */
const isPartitioned = ({ state, refusedUs }: Remote): boolean =>
  (state === "LOST" || state === "DEAD") && !refusedUs;

function warnPartitioned(step: ElectionStep, remote: Remote): void {
  const message = `"${step.nameOf(remote)}" is unreachable during online recovery`;
  step.log(
    "WARNING",
    message,
    "the recovered backend will miss any writes made through that pgpool",
  );
}

const notifiedNode = ({ node }: ElectionStep, id: number): NotifiedNode | undefined =>
  node.recovery?.told.find((told) => told.node === id);

function setNotified({ node }: ElectionStep, id: number, told: NotifiedNode | undefined): void {
  if (node.recovery === undefined) return;
  const others = node.recovery.told.filter((each) => each.node !== id);
  node.recovery = { ...node.recovery, told: told === undefined ? others : [...others, told] };
}

/**
 * Called on each new connection. A Pgpool-II 4.3.5 node that missed END RECOVERY would block its
 * clients forever.
 */
export function sendRecoveryState(step: ElectionStep, remote: Remote): void {
  const { recovery } = step.node;
  if (recovery === undefined) return;
  const { id } = remote;
  const told = notifiedNode(step, id);
  if (recovery.isOver) {
    if (told !== undefined) step.send(remote, messageOf("END_RECOVERY", recovery.number));
    setNotified(step, id, undefined);
    return;
  }
  if (told?.isHeld !== true) setNotified(step, id, { node: id, since: step.now, isHeld: false });
  step.send(remote, messageOf("START_RECOVERY", recovery.number), recovery.id);
}

/**
 * Handles acknowledgments of START RECOVERY and END RECOVERY. The first pgpool release sends START
 * RECOVERY once, then REQUEST INFO every five seconds.
 */
export function onRecoveryResponse(
  step: ElectionStep,
  remote: Remote,
  id: number,
  { kind }: ReceivedMessage,
): void {
  const { hold, recovery } = step.node;
  if (kind === "request_info" && hold?.by === remote.id && !hold.isRenewed && !hold.isOver) {
    step.node.hold = { ...hold, leftMs: blockTimeoutMs(hold.number) };
  }
  const told = notifiedNode(step, remote.id);
  if (kind !== "accept" || recovery?.id !== id || told === undefined) return;
  setNotified(step, remote.id, recovery.isOver ? undefined : { ...told, isHeld: true });
}

/** Called when a node is lost. `isGone`: its process has probably exited, so it has no clients. */
export function lostInRecovery(step: ElectionStep, remote: Remote, isGone: boolean): void {
  const { hold, recovery } = step.node;
  if (hold?.by === remote.id && (isGone || hold.number === 0)) unblockClients(step);
  if (recovery?.isOver !== false || notifiedNode(step, remote.id) === undefined || !isGone) return;
  // A node that is shutting down may still have clients.
  if (isResponsePending(step, remote)) doubt(step, remote);
  setNotified(step, remote.id, undefined);
}

/** Whether the node has yet to confirm that its clients disconnected. */
const isResponsePending = ({ node }: ElectionStep, { id }: Remote): boolean =>
  node.commands.some(({ purpose, waiting }) => purpose.kind === "recovery" && waiting.includes(id));

/** Records that the node may have admitted clients, so the backend must not be attached. */
export function doubt(step: ElectionStep, remote: Remote): void {
  const { recovery } = step.node;
  if (recovery === undefined) return;
  step.node.recovery = { ...recovery, doubt: recovery.doubt ?? step.nameOf(remote) };
}

/** The peer restarted, which invalidates earlier messages to and from it. */
export function restartedInRecovery(step: ElectionStep, remote: Remote): void {
  const { node, now } = step;
  if (node.hold?.by === remote.id) unblockClients(step);
  if (notifiedNode(step, remote.id) === undefined) return;
  setNotified(step, remote.id, { node: remote.id, since: now, isHeld: false });
  node.commands = node.commands.map((command) =>
    command.purpose.kind === "recovery"
      ? { ...command, waiting: command.waiting.filter((id) => id !== remote.id) }
      : command,
  );
}

/** Returns the name of a node that may have admitted clients during the local recovery. */
export function unquiescedNode({ recovery, remotes }: Watchdog): string | undefined {
  if (recovery === undefined || recovery.doubt !== undefined) return recovery?.doubt;
  const unverified = remotes.find((remote) => {
    const told = recovery.told.find(({ node }) => node === remote.id);
    if (told === undefined) return false;
    if (!told.isHeld || !isReachable(remote)) return true;
    // A node that got START RECOVERY late must have started so recently that it had no clients yet.
    const age = told.since - (remote.life?.startedAt ?? Number.NEGATIVE_INFINITY);
    return told.since !== recovery.since && age > TIMES.recoveryStartupGrace * 1000;
  });
  return unverified && (unverified.nodeName || unverified.hostname);
}

// ---------------------------------------------------------------- remote recovery

/** A peer is recovering a backend: new clients are blocked and existing ones must disconnect. */
export function receiveRecovery(
  step: ElectionStep,
  remote: Remote,
  call: FunctionCall,
  id: number,
): void {
  const { node } = step;
  const { hold } = node;
  const number = call.flags;
  const isHeld = hold?.isOver === false;
  const isSameRecovery = hold?.by === remote.id && (hold.number === number || number === 0);
  switch (call.name) {
    case "END_RECOVERY":
      // END RECOVERY may also come late, or from a node whose recovery was refused. It ends only its own
      // recovery.
      if (isHeld && (isSameRecovery || (hold.by === remote.id && hold.number === 0)))
        unblockClients(step);
      step.send(remote, { kind: "accept" }, id);
      return;
    case "START_RECOVERY":
      if (isInRecovery(node) && !(isHeld && hold.by === remote.id))
        refuse(step, remote, number, id);
      else if (number !== 0 && hasEnded(hold, number)) refuse(step, remote, number, id);
      else blockClients(step, remote, number, id);
      return;
    default:
      step.send(remote, { kind: "error" }, id);
  }
}

const hasEnded = (hold: RemoteRecovery | undefined, number: number): boolean =>
  hold?.former === number || (hold?.isOver === true && hold.number === number);

/** Pgpool-II 4.3.5 uses REJECT for "already in recovery", so pgpool nodes refuse with ERROR. */
function refuse(step: ElectionStep, remote: Remote, number: number, id: number): void {
  step.send(remote, { kind: number === 0 ? "reject" : "error" }, id);
}

function blockClients(step: ElectionStep, remote: Remote, number: number, id: number): void {
  const { node, now, rules } = step;
  const before = node.hold?.isOver === false ? node.hold : undefined;
  const deadline = now + Math.max(0, rules.recoveryTimeoutS) * 1000;
  const isQuiesced = before !== undefined && before.answer === undefined && node.clientCount === 0;
  node.hold = {
    by: remote.id,
    number,
    former: node.hold?.number === number ? node.hold.former : node.hold?.number,
    isRenewed: number !== 0 && before?.number === number,
    leftMs: blockTimeoutMs(number),
    seenAt: now,
    answer: isQuiesced ? undefined : { id, deadline: before?.answer?.deadline ?? deadline },
    isOver: false,
  };
  if (isQuiesced) step.send(remote, { kind: "accept" }, id);
  if (before !== undefined) return;
  step.log("LOG", `"${step.nameOf(remote)}" recovers a backend`, "new clients wait");
  // Respond only after recounting clients, since more may have connected.
  step.emit({ kind: "enter_recovery" });
}

/**
 * How long clients stay blocked without a renewal. Pgpool-II 4.3.5 sends START RECOVERY only once,
 * so any message from it renews.
 */
const blockTimeoutMs = (number: number): number =>
  1000 * (number === 0 ? TIMES.legacyRecoveryBlock : TIMES.recoveryBlock);

/** Responds to the recovering node once clients have disconnected, or on timeout. */
export function respondWhenQuiesced(step: ElectionStep): void {
  const { hold, clientCount } = step.node;
  if (hold?.answer === undefined || (clientCount > 0 && step.now < hold.answer.deadline)) return;
  step.node.hold = { ...hold, answer: undefined };
  const remote = step.remote(hold.by);
  if (remote === undefined) return;
  if (clientCount === 0) step.send(remote, { kind: "accept" }, hold.answer.id);
  else refuse(step, remote, hold.number, hold.answer.id);
}

function unblockClients(step: ElectionStep): void {
  const { hold } = step.node;
  if (hold?.isOver !== false) return;
  step.log("LOG", "online recovery on another pgpool node has finished");
  step.node.hold = { ...hold, answer: undefined, isOver: true };
  step.emit({ kind: "leave_recovery" });
}

// ---------------------------------------------------------------- time

/**
 * On each tick: resends START RECOVERY, and unblocks clients if a peer stopped resending its own.
 */
export function watchRecovery(step: ElectionStep): void {
  const { recovery, hold } = step.node;
  if (recovery?.isOver === false && step.since(recovery.saidAt) >= TIMES.recoveryResend * 1000) {
    step.node.recovery = { ...recovery, saidAt: step.now };
    const message = messageOf("START_RECOVERY", recovery.number);
    for (const { node } of recovery.told) {
      const remote = step.remote(node);
      if (remote !== undefined && isReachable(remote)) step.send(remote, message, recovery.id);
    }
  }
  if (hold?.isOver === false) checkBlockTimeout(step, hold);
}

/**
 * A suspended process neither receives messages nor admits clients, so at most this much of a pause
 * counts.
 */
const PAUSE_MAX_MS = 2000;

function checkBlockTimeout(step: ElectionStep, hold: RemoteRecovery): void {
  const remote = step.remote(hold.by);
  const hasReceived = hold.number === 0 && (remote?.receivedAt ?? 0) > hold.seenAt;
  const spentMs = Math.min(step.since(hold.seenAt), PAUSE_MAX_MS);
  const leftMs = hasReceived ? blockTimeoutMs(0) : hold.leftMs - spentMs;
  step.node.hold = { ...hold, leftMs, seenAt: step.now };
  if (leftMs <= 0) {
    unblockClients(step);
    return;
  }
  // Poll for liveness: the lifecheck pauses during recovery, and standbys do not message each
  // other.
  const shouldPoll = rounds(leftMs) < rounds(hold.leftMs);
  if (hold.number !== 0 || !shouldPoll || remote === undefined || !isReachable(remote)) return;
  step.send(remote, { kind: "request_info" });
}

const rounds = (ms: number): number => Math.ceil(ms / (TIMES.recoveryResend * 1000));
