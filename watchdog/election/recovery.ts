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
import type { Answer, Hold, Remote, Told, Watchdog } from "./node.ts";
import { isReachable, TIMES, type Turn } from "./turn.ts";

/** Whether this node or another one recovers a backend. */
export const isInRecovery = ({ recovery, hold }: Pick<Watchdog, "recovery" | "hold">): boolean =>
  recovery?.isOver === false || hold?.isOver === false;

/** Whether START RECOVERY has been repeated, and END RECOVERY not sent yet. */
export const isSaidAgain = ({ recovery }: Pick<Watchdog, "recovery">): boolean =>
  recovery?.isOver === false && recovery.saidAt > recovery.since;

// ---------------------------------------------------------------- local recovery

/** Handles local requests to start, confirm (before the attach) or end a recovery. */
export function askRecovery(turn: Turn, client: number, call: FunctionCall): Answer | undefined {
  switch (call.name) {
    case "START_RECOVERY":
      return start(turn, client, call.flags);
    case "CONFIRM_RECOVERY":
      return confirm(turn, client);
    case "END_RECOVERY":
      return end(turn, client);
    default:
      return { kind: "bad" };
  }
}

/** `number` is random, so that it differs from those of all other recoveries. */
function start(turn: Turn, client: number, number: number): Answer | undefined {
  const { node, now } = turn;
  if (node.state !== "STANDBY" && node.state !== "LEADER") return { kind: "in_transition" };
  if (isInRecovery(node)) return { kind: "bad" };
  const others = turn.active();
  const seconds = Math.max(0, turn.rules.recoveryTimeoutS) + TIMES.reply;
  turn.command({ kind: "recovery", client }, messageOf("START_RECOVERY", number), others, seconds);
  node.recovery = {
    number,
    id: node.lastId,
    since: now,
    saidAt: now,
    told: others.map(({ id }) => ({ node: id, since: now, isHeld: false })),
    doubt: undefined,
    isOver: false,
  };
  for (const remote of turn.remotes) if (isOutOfSight(remote)) warnOf(turn, remote);
  return others.length > 0 ? undefined : over(turn);
}

/** Drops the last command, which had no recipients. */
function over({ node }: Turn): Answer {
  node.commands = node.commands.slice(0, -1);
  return { kind: "ok" };
}

/**
 * Resends START RECOVERY. A node that admitted clients rejects it, and a lost node does not
 * respond.
 */
function confirm(turn: Turn, client: number): Answer | undefined {
  const { recovery } = turn.node;
  if (recovery?.isOver !== false || recoveryDoubt(turn.node) !== undefined) return { kind: "bad" };
  const told = turn.remotes.filter(({ id }) => toldOf(turn, id) !== undefined);
  if (told.length === 0) return { kind: "ok" };
  const message = messageOf("START_RECOVERY", recovery.number);
  turn.command({ kind: "recovery_check", client }, message, told, TIMES.reply);
  return undefined;
}

function end(turn: Turn, client: number): Answer | undefined {
  const { node } = turn;
  if (node.recovery?.isOver !== false) return { kind: "ok" };
  const { number } = node.recovery;
  const others = turn.remotes.filter(isReachable);
  const message = messageOf("END_RECOVERY", number);
  turn.command({ kind: "recovery", client }, message, others, TIMES.reply);
  // An unresponsive node gets END RECOVERY again on reconnect.
  const told = turn.remotes.map(({ id }) => ({ node: id, since: turn.now, isHeld: true }));
  node.recovery = { ...node.recovery, id: node.lastId, told, isOver: true };
  return others.length > 0 ? undefined : over(turn);
}

/** The number is sent in the flags, which Pgpool-II 4.3.5 ignores here. */
const messageOf = (name: "START_RECOVERY" | "END_RECOVERY", number: number) =>
  ({ kind: "online_recovery", call: { ...NO_SECRETS, name, flags: number, nodes: [] } }) as const;

/** Whether the node may have clients but cannot be reached. */
const isOutOfSight = ({ state, refusedUs }: Remote): boolean =>
  (state === "LOST" || state === "DEAD") && !refusedUs;

function warnOf(turn: Turn, remote: Remote): void {
  const message = `"${turn.nameOf(remote)}" is out of sight while a backend is recovered`;
  turn.log(
    "WARNING",
    message,
    "what clients of it, if it has any, write meanwhile the backend will lack",
  );
}

const toldOf = ({ node }: Turn, id: number): Told | undefined =>
  node.recovery?.told.find((told) => told.node === id);

function note({ node }: Turn, id: number, told: Told | undefined): void {
  if (node.recovery === undefined) return;
  const others = node.recovery.told.filter((each) => each.node !== id);
  node.recovery = { ...node.recovery, told: told === undefined ? others : [...others, told] };
}

/**
 * Called on each new connection. A Pgpool-II 4.3.5 node that missed END RECOVERY would block its
 * clients forever.
 */
export function tellRecovery(turn: Turn, remote: Remote): void {
  const { recovery } = turn.node;
  if (recovery === undefined) return;
  const { id } = remote;
  const told = toldOf(turn, id);
  if (recovery.isOver) {
    if (told !== undefined) turn.send(remote, messageOf("END_RECOVERY", recovery.number));
    note(turn, id, undefined);
    return;
  }
  if (told?.isHeld !== true) note(turn, id, { node: id, since: turn.now, isHeld: false });
  turn.send(remote, messageOf("START_RECOVERY", recovery.number), recovery.id);
}

/**
 * Handles acknowledgments of START RECOVERY and END RECOVERY. The first pgpool release sends START
 * RECOVERY once, then REQUEST INFO every five seconds.
 */
export function heardInRecovery(
  turn: Turn,
  remote: Remote,
  id: number,
  { kind }: ReceivedMessage,
): void {
  const { hold, recovery } = turn.node;
  if (kind === "request_info" && hold?.by === remote.id && !hold.isRenewed && !hold.isOver) {
    turn.node.hold = { ...hold, leftMs: leftFor(hold.number) };
  }
  const told = toldOf(turn, remote.id);
  if (kind !== "accept" || recovery?.id !== id || told === undefined) return;
  note(turn, remote.id, recovery.isOver ? undefined : { ...told, isHeld: true });
}

/** Called when a node is lost. `isGone`: its process has probably exited, so it has no clients. */
export function lostInRecovery(turn: Turn, remote: Remote, isGone: boolean): void {
  const { hold, recovery } = turn.node;
  if (hold?.by === remote.id && (isGone || hold.number === 0)) letIn(turn);
  if (recovery?.isOver !== false || toldOf(turn, remote.id) === undefined || !isGone) return;
  // A node that is shutting down may still have clients.
  if (isDue(turn, remote)) doubt(turn, remote);
  note(turn, remote.id, undefined);
}

/** Whether the node has yet to confirm that its clients disconnected. */
const isDue = ({ node }: Turn, { id }: Remote): boolean =>
  node.commands.some(({ purpose, waiting }) => purpose.kind === "recovery" && waiting.includes(id));

/** Records that the node may have admitted clients, so the backend must not be attached. */
export function doubt(turn: Turn, remote: Remote): void {
  const { recovery } = turn.node;
  if (recovery === undefined) return;
  turn.node.recovery = { ...recovery, doubt: recovery.doubt ?? turn.nameOf(remote) };
}

/** The peer restarted, which invalidates earlier messages to and from it. */
export function restartedInRecovery(turn: Turn, remote: Remote): void {
  const { node, now } = turn;
  if (node.hold?.by === remote.id) letIn(turn);
  if (toldOf(turn, remote.id) === undefined) return;
  note(turn, remote.id, { node: remote.id, since: now, isHeld: false });
  node.commands = node.commands.map((command) =>
    command.purpose.kind === "recovery"
      ? { ...command, waiting: command.waiting.filter((id) => id !== remote.id) }
      : command,
  );
}

/** Returns the name of a node that may have admitted clients during the local recovery. */
export function recoveryDoubt({ recovery, remotes }: Watchdog): string | undefined {
  if (recovery === undefined || recovery.doubt !== undefined) return recovery?.doubt;
  const doubtful = remotes.find((remote) => {
    const told = recovery.told.find(({ node }) => node === remote.id);
    if (told === undefined) return false;
    if (!told.isHeld || !isReachable(remote)) return true;
    // A node that got START RECOVERY late must have started so recently that it had no clients yet.
    const age = told.since - (remote.life?.startedAt ?? Number.NEGATIVE_INFINITY);
    return told.since !== recovery.since && age > TIMES.recoveryNewborn * 1000;
  });
  return doubtful && (doubtful.nodeName || doubtful.hostname);
}

// ---------------------------------------------------------------- remote recovery

/** A peer is recovering a backend: new clients are blocked and existing ones must disconnect. */
export function receiveRecovery(turn: Turn, remote: Remote, call: FunctionCall, id: number): void {
  const { node } = turn;
  const { hold } = node;
  const number = call.flags;
  const isHeld = hold?.isOver === false;
  const isBySame = hold?.by === remote.id && (hold.number === number || number === 0);
  switch (call.name) {
    case "END_RECOVERY":
      // END RECOVERY may also come late, or from a node whose recovery was refused. It ends only its own
      // recovery.
      if (isHeld && (isBySame || (hold.by === remote.id && hold.number === 0))) letIn(turn);
      turn.send(remote, { kind: "accept" }, id);
      return;
    case "START_RECOVERY":
      if (isInRecovery(node) && !(isHeld && hold.by === remote.id))
        refuse(turn, remote, number, id);
      else if (number !== 0 && isOld(hold, number)) refuse(turn, remote, number, id);
      else holdClients(turn, remote, number, id);
      return;
    default:
      turn.send(remote, { kind: "error" }, id);
  }
}

const isOld = (hold: Hold | undefined, number: number): boolean =>
  hold?.former === number || (hold?.isOver === true && hold.number === number);

/** Pgpool-II 4.3.5 uses REJECT for "already in recovery", so pgpool nodes refuse with ERROR. */
function refuse(turn: Turn, remote: Remote, number: number, id: number): void {
  turn.send(remote, { kind: number === 0 ? "reject" : "error" }, id);
}

function holdClients(turn: Turn, remote: Remote, number: number, id: number): void {
  const { node, now, rules } = turn;
  const before = node.hold?.isOver === false ? node.hold : undefined;
  const deadline = now + Math.max(0, rules.recoveryTimeoutS) * 1000;
  const isQuiet = before !== undefined && before.answer === undefined && node.clientCount === 0;
  node.hold = {
    by: remote.id,
    number,
    former: node.hold?.number === number ? node.hold.former : node.hold?.number,
    isRenewed: number !== 0 && before?.number === number,
    leftMs: leftFor(number),
    seenAt: now,
    answer: isQuiet ? undefined : { id, deadline: before?.answer?.deadline ?? deadline },
    isOver: false,
  };
  if (isQuiet) turn.send(remote, { kind: "accept" }, id);
  if (before !== undefined) return;
  turn.log("LOG", `"${turn.nameOf(remote)}" recovers a backend`, "new clients wait");
  // Respond only after recounting clients, since more may have connected.
  turn.act({ kind: "enter_recovery" });
}

/**
 * How long clients stay blocked without a renewal. Pgpool-II 4.3.5 sends START RECOVERY only once,
 * so any message from it renews.
 */
const leftFor = (number: number): number =>
  1000 * (number === 0 ? TIMES.recoverySilence : TIMES.recoveryHold);

/** Responds to the recovering node once clients have disconnected, or on timeout. */
export function answerRecovery(turn: Turn): void {
  const { hold, clientCount } = turn.node;
  if (hold?.answer === undefined || (clientCount > 0 && turn.now < hold.answer.deadline)) return;
  turn.node.hold = { ...hold, answer: undefined };
  const remote = turn.remote(hold.by);
  if (remote === undefined) return;
  if (clientCount === 0) turn.send(remote, { kind: "accept" }, hold.answer.id);
  else refuse(turn, remote, hold.number, hold.answer.id);
}

function letIn(turn: Turn): void {
  const { hold } = turn.node;
  if (hold?.isOver !== false) return;
  turn.log("LOG", "another node's recovery of a backend is over");
  turn.node.hold = { ...hold, answer: undefined, isOver: true };
  turn.act({ kind: "leave_recovery" });
}

// ---------------------------------------------------------------- time

/**
 * On each tick: resends START RECOVERY, and unblocks clients if a peer stopped resending its own.
 */
export function watchRecovery(turn: Turn): void {
  const { recovery, hold } = turn.node;
  if (recovery?.isOver === false && turn.since(recovery.saidAt) >= TIMES.recoverySay * 1000) {
    turn.node.recovery = { ...recovery, saidAt: turn.now };
    const message = messageOf("START_RECOVERY", recovery.number);
    for (const { node } of recovery.told) {
      const remote = turn.remote(node);
      if (remote !== undefined && isReachable(remote)) turn.send(remote, message, recovery.id);
    }
  }
  if (hold?.isOver === false) watchHold(turn, hold);
}

/**
 * A suspended process neither receives messages nor admits clients, so at most this much of a pause
 * counts.
 */
const PAUSE_MAX_MS = 2000;

function watchHold(turn: Turn, hold: Hold): void {
  const remote = turn.remote(hold.by);
  const isHeard = hold.number === 0 && (remote?.receivedAt ?? 0) > hold.seenAt;
  const spentMs = Math.min(turn.since(hold.seenAt), PAUSE_MAX_MS);
  const leftMs = isHeard ? leftFor(0) : hold.leftMs - spentMs;
  turn.node.hold = { ...hold, leftMs, seenAt: turn.now };
  if (leftMs <= 0) {
    letIn(turn);
    return;
  }
  // Poll for liveness: the lifecheck pauses during recovery, and standbys do not message each
  // other.
  const isTimeToAsk = rounds(leftMs) < rounds(hold.leftMs);
  if (hold.number !== 0 || !isTimeToAsk || remote === undefined || !isReachable(remote)) return;
  turn.send(remote, { kind: "request_info" });
}

const rounds = (ms: number): number => Math.ceil(ms / (TIMES.recoverySay * 1000));
