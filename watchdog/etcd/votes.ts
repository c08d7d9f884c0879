/**
 * Votes on failovers in etcd. One record has a question and the pgpools that have voted. The pgpool that
 * completes the majority removes the record, which only one can do. If that is a standby, it writes an
 * order for the leader, who removes it before carrying it out.
 */

import { judge } from "../election/consensus.ts";
import { isFailoverFunction } from "../election/ipc_requests.ts";
import { type FailoverResult, type FunctionCall, REQUEST_FLAGS } from "../protocol/bodies.ts";
import { consensusTimeoutS } from "../protocol/pool_config.ts";
import type { Purpose, TakenOrder } from "./member.ts";
import { isMine, READ_MS, resign } from "./place.ts";
import type { Step } from "./step.ts";
import {
  type Change,
  type Condition,
  KEYS,
  type Kept,
  type OrderRecord,
  type Store,
} from "./store.ts";

/** How long a pgpool does not become the leader after it has resigned. */
const REST_MS = 10_000;

const say = (step: Step, client: number, result: FailoverResult): void =>
  step.answer(client, { kind: "failover_result", result });

/**
 * What is asked, about the backends as they are: when one has been detached or attached since, whoever asks
 * the same again asks something else. About a backend that has not changed it is what pgpools of earlier
 * versions ask, who do not count, so that their votes and ours add up.
 */
function questionOf({ node, isLeader }: Step, { name, nodes }: Asked): string {
  const changes = isLeader ? node.changes : (node.store?.backends?.changes ?? []);
  const ids = [...new Set(nodes)].sort((a, b) => a - b);
  const named = ids.map((id) => (changes[id] ? `${id}.${changes[id]}` : `${id}`));
  return `${name}:${named.join("-")}`;
}

type Asked = { readonly name: string; readonly nodes: readonly number[] };

/**
 * Notes how old votes, orders and commands may be. A new record was written after the last request whose answer
 * did not have it. Votes and orders that were there before this pgpool have an unknown age, and count as
 * expired. An order is as old as the votes that it came from.
 */
export function watchAges(step: Step, store: Store, lastReadAt: number, answered: Purpose): void {
  const { node, now } = step;
  const unknown = now - voteLimitMs(step);
  const newVotesAt = node.place === undefined ? unknown : lastReadAt;
  const purposes = [answered, ...node.pending.map(({ purpose }) => purpose)];
  const taken = purposes.flatMap((each) => (each.kind === "order" ? [each.order] : []));
  const before = new Map(node.seen.map(({ key, at }) => [key, at]));
  const ages = new Map<string, number>();
  for (const { key } of store.commands) ages.set(key, before.get(key) ?? lastReadAt);
  for (const { key } of store.votes) ages.set(key, before.get(key) ?? newVotesAt);
  for (const { key, question = "" } of [...store.orders, ...node.doubtful, ...taken]) {
    ages.set(key, before.get(key) ?? before.get(KEYS.votes(question)) ?? newVotesAt);
  }
  node.seen = [...ages].map(([key, at]) => ({ key, at }));
}

/** For so long votes and commands are valid. The last read may be a while ago when they are written. */
const voteLimitMs = ({ rules }: Step): number => consensusTimeoutS([rules.config]) * 1000 + READ_MS;

function isExpired(step: Step, { key }: Kept<object>): boolean {
  const at = step.node.seen.find((each) => each.key === key)?.at ?? step.now;
  return step.now - at >= voteLimitMs(step);
}

/** Votes for the request. The answer comes when the vote is in etcd. */
export function vote(step: Step, client: number, call: FunctionCall): void {
  const { placed, rules, node, self, now } = step;
  const { name, nodes, flags } = call;
  if (!isFailoverFunction(name)) {
    say(step, client, "INVALID_FUNCTION");
    return;
  }
  if (placed === undefined) {
    // Without etcd a pgpool puts the backend into quarantine. An operator has to try again.
    const isAlone = node.state === "NETWORK ISOLATION" && (flags & REQUEST_FLAGS.confirmed) === 0;
    say(step, client, isAlone ? "NO_QUORUM" : "TRANSITION");
    return;
  }
  if (!step.isInformed) {
    say(step, client, "TRANSITION"); // the leader may already have carried out this request
    return;
  }
  const asked = { name, nodes, flags };
  const question = questionOf(step, call);
  const key = KEYS.votes(question);
  const before = placed.store.votes.find((each) => each.key === key);
  if (step.isLeader && before !== undefined && isExpired(step, before)) {
    say(step, client, "TRANSITION"); // tidy() removes these votes
    return;
  }
  const quorum = { votesNeeded: step.votesNeeded, quorum: quorumOf(step, placed.store) };
  const open = before === undefined ? [] : [before];
  const verdict = judge({ ...rules, ...quorum }, open, asked, self, now);
  const conditions: Condition[] = [
    { key, modified: before?.modified ?? 0 },
    { key: KEYS.node(self), modified: placed.place },
  ];
  const changes: Change[] = before === undefined ? [] : [{ kind: "delete", key }];
  const write = (result: Extract<Purpose, { kind: "vote" }>["result"]) =>
    step.write({ kind: "vote", client, question, call, result }, conditions, changes);
  switch (verdict.result) {
    case "NO_QUORUM":
    case "CONSENSUS_MAY_FAIL":
      say(step, client, verdict.result);
      return;
    case "BUILDING_CONSENSUS": {
      const [vote] = verdict.votes;
      // The record ends with the lease of the last voter: no leader may be there to remove an old vote.
      changes.splice(0, 1, step.put(key, { ...asked, voters: vote?.voters ?? [self], since: 0 }));
      write("BUILDING_CONSENSUS");
      return;
    }
    case "PROCEED": {
      if (step.isLeader) {
        conditions.push(step.asLeader);
        write("PROCEED");
        return;
      }
      const order: OrderRecord = { question, name, nodes, flags: verdict.flags, requestedBy: self };
      changes.push(step.put(KEYS.order(`${self}-${placed.place}-${node.lastId}`), order));
      write("WILL_BE_DONE");
    }
  }
}

const quorumOf = (step: Step, store: Store) => step.quorumWith(store.nodes.length - 1);

/** `isDone` is undefined when the answer of etcd was lost. */
export function voted(
  step: Step,
  { client, question, call, result }: Extract<Purpose, { readonly kind: "vote" }>,
  isDone: boolean | undefined,
): void {
  const isSettled = questionOf(step, call) !== question;
  const isVoid = result === "PROCEED" && (isSettled || !step.isLeader);
  if (isDone === true && !isVoid) say(step, client, result);
  else if (isSettled)
    say(step, client, "LEADER_REJECTED"); // the backend was detached or attached meanwhile
  else if (isDone === false)
    vote(step, client, call); // another pgpool has written meanwhile
  else say(step, client, "TRANSITION");
}

/** The leader removes and carries out orders. */
export function takeOrders(step: Step, store: Store): void {
  if (!step.isLeader || !isMine(step, store.leader) || !step.isInformed) return;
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
    const conditions = [step.asLeader, { key, modified }];
    step.write({ kind: "order", order, leader }, conditions, [{ kind: "delete", key }]);
  }
}

/**
 * Handles the result of removing an order. `isDone` is undefined when it is unknown, and then this tries
 * again. If the order is gone while this pgpool is the leader, its earlier try has removed it, or the
 * pgpool that wrote it was lost. Then it is carried out unless the backends have changed since it was
 * written.
 */
export function triedOrder(
  step: Step,
  { order, leader }: TakenOrder,
  isDone: boolean | undefined,
): void {
  const { store, doubtful } = step.node;
  if (!step.isLeader || store?.leader?.modified !== leader) return;
  if (isDone === true) {
    tookOrder(step, order);
    return;
  }
  if (isDone === undefined) {
    step.node.doubtful = [...doubtful, order];
    return;
  }
  if (!store.orders.some(({ key }) => key === order.key)) tookOrder(step, order);
}

/**
 * Nothing is done when the votes are too old, or the backend has been detached or attached since most pgpools
 * voted. If it is still down, they vote again.
 */
function tookOrder(step: Step, order: Kept<OrderRecord>): void {
  const { name, nodes, flags, requestedBy, question, modified } = order;
  if (isExpired(step, order)) {
    step.log("LOG", `the votes on ${name} of pgpool node ${requestedBy} are too old`);
    return;
  }
  const isOutdated =
    question === undefined ? modified < step.node.adopted : question !== questionOf(step, order);
  if (isOutdated) return;
  const all = flags | REQUEST_FLAGS.watchdog;
  step.act({ kind: "failover", name, nodes, flags: all, requestedBy });
}

/** After votes of others, a pgpool with a backend in quarantine votes on it again. */
export function hearVotes(step: Step, store: Store): void {
  const isNew = store.votes.some(
    ({ modified, voters }) => modified > step.node.heardUpTo && voters.at(-1) !== step.self,
  );
  if (isNew) step.notify("revote_quarantined");
}

/**
 * The leader removes expired votes, and commands that all pgpools have read. If it cannot reach the
 * primary, and gets no votes from the others, it has a problem of its own, and resigns.
 */
export function tidy(step: Step, store: Store): void {
  const { node } = step;
  if (!step.isLeader) return;
  // The end of follow_primary_command could not be written when it happened.
  if (store.isFollowing && !node.follows && !step.isPending("command") && !step.isPending("tidy")) {
    step.write({ kind: "tidy" }, [step.asLeader], [{ kind: "delete", key: KEYS.following }]);
  }
  const gone = [...store.votes, ...store.commands].filter((record) => isExpired(step, record));
  if (gone.length === 0 || step.isPending("tidy")) return;
  step.write(
    { kind: "tidy" },
    [step.asLeader, ...gone.map(({ key, modified }) => ({ key, modified }))],
    gone.map(({ key }) => ({ kind: "delete", key })),
  );
  const { quarantined, quarantinedPrimary: primary, status } = node.backends;
  const isCutOff = store.votes.some(
    (votes) =>
      isExpired(step, votes) &&
      votes.name === "DEGENERATE_BACKEND_REQUEST" &&
      votes.voters.includes(step.self) &&
      primary !== undefined &&
      status.primary === -1 &&
      votes.nodes.includes(primary) &&
      quarantined.includes(primary),
  );
  if (isCutOff && store.nodes.length > 1) resign(step, REST_MS);
}
