/**
 * Failover voting in etcd. One record holds a proposal and its voters. The pgpool that completes
 * the majority deletes the record, which only one can do. A standby then writes a task, which the
 * leader deletes before executing it.
 */

import { countVote } from "../election/consensus.ts";
import { isFailoverFunction } from "../election/ipc_requests.ts";
import { type FailoverResult, type FunctionCall, REQUEST_FLAGS } from "../protocol/bodies.ts";
import { consensusTimeoutS } from "../protocol/pool_config.ts";
import type { ClaimedTask, Purpose } from "./member.ts";
import { isLocalLeader, READ_MS, resign } from "./membership.ts";
import type { Step } from "./step.ts";
import {
  type Change,
  type Condition,
  KEYS,
  type Store,
  type TaskRecord,
  type Versioned,
} from "./store.ts";

const RESIGN_COOLDOWN_MS = 10_000;

const respond = (step: Step, client: number, result: FailoverResult): void =>
  step.answer(client, { kind: "failover_result", result });

/**
 * The key includes each backend's change counter, so the same request after a detach or attach is a
 * new proposal. A counter of 0 is omitted. Members of all releases must compute the same key.
 */
function proposalKey({ node, isLeader }: Step, { name, nodes }: ProposalTarget): string {
  const changes = isLeader ? node.changes : (node.store?.backends?.changes ?? []);
  const ids = [...new Set(nodes)].sort((a, b) => a - b);
  const named = ids.map((id) => (changes[id] ? `${id}.${changes[id]}` : `${id}`));
  return `${name}:${named.join("-")}`;
}

type ProposalTarget = { readonly name: string; readonly nodes: readonly number[] };

/**
 * Tracks the maximum age of votes, tasks and commands. A new record was written after the last
 * request whose response lacked it. Votes and tasks that predate this pgpool have an unknown age
 * and count as expired. A task inherits the age of its votes.
 */
export function trackAges(step: Step, store: Store, lastReadAt: number, completed: Purpose): void {
  const { node, now } = step;
  const unknown = now - voteTimeoutMs(step);
  const newVotesAt = node.place === undefined ? unknown : lastReadAt;
  const purposes = [completed, ...node.pending.map(({ purpose }) => purpose)];
  const taken = purposes.flatMap((each) => (each.kind === "order" ? [each.order] : []));
  const before = new Map(node.seen.map(({ key, at }) => [key, at]));
  const ages = new Map<string, number>();
  for (const { key } of store.commands) ages.set(key, before.get(key) ?? lastReadAt);
  for (const { key } of store.votes) ages.set(key, before.get(key) ?? newVotesAt);
  for (const { key, question } of [...store.orders, ...node.doubtful, ...taken]) {
    ages.set(key, before.get(key) ?? before.get(KEYS.votes(question)) ?? newVotesAt);
  }
  node.seen = [...ages].map(([key, at]) => ({ key, at }));
}

/**
 * Lifetime of votes and commands. Includes the read interval, since ages count from the previous
 * read.
 */
const voteTimeoutMs = ({ rules }: Step): number =>
  consensusTimeoutS([rules.config]) * 1000 + READ_MS;

function isExpired(step: Step, { key }: Versioned<object>): boolean {
  const at = step.node.seen.find((each) => each.key === key)?.at ?? step.now;
  return step.now - at >= voteTimeoutMs(step);
}

/** Votes for the request, and responds once the vote is stored in etcd. */
export function vote(step: Step, client: number, call: FunctionCall): void {
  const { registration, rules, node, self, now } = step;
  const { name, nodes, flags } = call;
  if (!isFailoverFunction(name)) {
    respond(step, client, "INVALID_FUNCTION");
    return;
  }
  if (registration === undefined) {
    // Without etcd a pgpool puts the backend into quarantine. An operator has to try again.
    const isIsolated =
      node.state === "NETWORK ISOLATION" && (flags & REQUEST_FLAGS.confirmed) === 0;
    respond(step, client, isIsolated ? "NO_QUORUM" : "TRANSITION");
    return;
  }
  if (!step.isUpToDate) {
    respond(step, client, "TRANSITION"); // the leader may already have executed this request
    return;
  }
  const proposal = { name, nodes, flags };
  const question = proposalKey(step, call);
  const key = KEYS.votes(question);
  const before = registration.store.votes.find((each) => each.key === key);
  if (step.isLeader && before !== undefined && isExpired(step, before)) {
    respond(step, client, "TRANSITION"); // cleanUp() removes these votes
    return;
  }
  const quorum = { votesNeeded: step.votesNeeded, quorum: quorumOf(step, registration.store) };
  const open = before === undefined ? [] : [before];
  const decision = countVote({ ...rules, ...quorum }, open, proposal, self, now);
  const conditions: Condition[] = [
    { key, modified: before?.modified ?? 0 },
    { key: KEYS.node(self), modified: registration.place },
  ];
  const changes: Change[] = before === undefined ? [] : [{ kind: "delete", key }];
  const write = (result: Extract<Purpose, { kind: "vote" }>["result"]) =>
    step.write({ kind: "vote", client, question, call, result }, conditions, changes);
  switch (decision.result) {
    case "NO_QUORUM":
    case "CONSENSUS_MAY_FAIL":
      respond(step, client, decision.result);
      return;
    case "BUILDING_CONSENSUS": {
      const [vote] = decision.votes;
      // The record expires with the last voter's lease, since there may be no leader to delete it.
      changes.splice(
        0,
        1,
        step.put(key, { ...proposal, voters: vote?.voters ?? [self], since: 0 }),
      );
      write("BUILDING_CONSENSUS");
      return;
    }
    case "PROCEED": {
      if (step.isLeader) {
        conditions.push(step.leaderCondition);
        write("PROCEED");
        return;
      }
      const order: TaskRecord = { question, name, nodes, flags: decision.flags, requestedBy: self };
      changes.push(step.put(KEYS.order(`${self}-${registration.place}-${node.lastId}`), order));
      write("WILL_BE_DONE");
    }
  }
}

const quorumOf = (step: Step, store: Store) => step.quorumWith(store.nodes.length - 1);

/** `isDone` is undefined if etcd's response was lost. */
export function onVoteWritten(
  step: Step,
  { client, question, call, result }: Extract<Purpose, { readonly kind: "vote" }>,
  isDone: boolean | undefined,
): void {
  const isSettled = proposalKey(step, call) !== question;
  const isVoid = result === "PROCEED" && (isSettled || !step.isLeader);
  if (isDone === true && !isVoid) respond(step, client, result);
  else if (isSettled)
    respond(step, client, "LEADER_REJECTED"); // the backend was detached or attached meanwhile
  else if (isDone === false)
    vote(step, client, call); // another pgpool has written meanwhile
  else respond(step, client, "TRANSITION");
}

/** The leader claims each task by deleting it, then executes it. */
export function claimTasks(step: Step, store: Store): void {
  if (!step.isLeader || !isLocalLeader(step, store.leader) || !step.isUpToDate) return;
  const { doubtful } = step.node;
  const others = store.orders.filter(({ key }) => !doubtful.some((order) => order.key === key));
  if (doubtful.length === 0 && others.length === 0) return;
  const leader = store.leader?.modified ?? 0;
  step.node.doubtful = [];
  for (const order of [...doubtful, ...others]) {
    const { key, modified } = order;
    const isTaken = step.node.pending.some(
      ({ purpose }) => purpose.kind === "order" && purpose.order.key === key,
    );
    if (isTaken) continue;
    const conditions = [step.leaderCondition, { key, modified }];
    step.write({ kind: "order", order, leader }, conditions, [{ kind: "delete", key }]);
  }
}

/**
 * Retries if the result is unknown (`isDone` is undefined). If the task is gone while this pgpool
 * is still leader, an earlier attempt deleted it or its author was lost. It is then executed,
 * unless the backends have changed since it was written.
 */
export function onClaimResult(
  step: Step,
  { order, leader }: ClaimedTask,
  isDone: boolean | undefined,
): void {
  const { store, doubtful } = step.node;
  if (!step.isLeader || store?.leader?.modified !== leader) return;
  if (isDone === true) {
    executeTask(step, order);
    return;
  }
  if (isDone === undefined) {
    step.node.doubtful = [...doubtful, order];
    return;
  }
  if (!store.orders.some(({ key }) => key === order.key)) executeTask(step, order);
}

/**
 * Skipped if the votes expired, or the backend was detached or attached since. If it is still down,
 * the pgpools vote again.
 */
function executeTask(step: Step, order: Versioned<TaskRecord>): void {
  const { name, nodes, flags, requestedBy, question } = order;
  if (isExpired(step, order)) {
    step.log("LOG", `the votes on ${name} of pgpool node ${requestedBy} are too old`);
    return;
  }
  if (question !== proposalKey(step, order)) return;
  const all = flags | REQUEST_FLAGS.watchdog;
  step.emit({ kind: "failover", name, nodes, flags: all, requestedBy });
}

/** New peer votes trigger a revote on quarantined backends. */
export function onVotes(step: Step, store: Store): void {
  const isNew = store.votes.some(
    ({ modified, voters }) => modified > step.node.heardUpTo && voters.at(-1) !== step.self,
  );
  if (isNew) step.notify("revote_quarantined");
}

/**
 * The leader deletes expired votes and commands that all pgpools have read. If it cannot reach the
 * primary and gets no supporting votes, it is itself at fault and resigns.
 */
export function cleanUp(step: Step, store: Store): void {
  const { node } = step;
  if (!step.isLeader) return;
  // The end of follow_primary_command could not be written when it happened.
  if (store.isFollowing && !node.follows && !step.isPending("command") && !step.isPending("tidy")) {
    step.write({ kind: "tidy" }, [step.leaderCondition], [{ kind: "delete", key: KEYS.following }]);
  }
  const expired = [...store.votes, ...store.commands].filter((record) => isExpired(step, record));
  if (expired.length === 0 || step.isPending("tidy")) return;
  step.write(
    { kind: "tidy" },
    [step.leaderCondition, ...expired.map(({ key, modified }) => ({ key, modified }))],
    expired.map(({ key }) => ({ kind: "delete", key })),
  );
  const { quarantined, quarantinedPrimary: primary, status } = node.backends;
  const isIsolated = store.votes.some(
    (votes) =>
      isExpired(step, votes) &&
      votes.name === "DEGENERATE_BACKEND_REQUEST" &&
      votes.voters.includes(step.self) &&
      primary !== undefined &&
      status.primary === -1 &&
      votes.nodes.includes(primary) &&
      quarantined.includes(primary),
  );
  if (isIsolated && store.nodes.length > 1) resign(step, RESIGN_COOLDOWN_MS);
}
