/** SHOW pool_locks, in a session and in the console. The HTTP API has the same rows. */
import { printableLine } from "../../base/printable.ts";
import type { NodeId } from "../../base/state.ts";
import {
  type Activity,
  AWAITS_STANDBY,
  describeLock,
  type LockChain,
  notesOf,
  terminateStatement,
} from "../../failover/diagnosis/lock_chains.ts";
import type { AdminView } from "../view/view.ts";
import { INT4, type Table, TEXT, typedTableOf } from "./table.ts";

/** A node that could not be checked has a row with only a note. */
export type LockRow = {
  readonly node_id: NodeId;
  readonly waiting: number | null;
  readonly lock: string | null;
  readonly database: string | null;
  readonly pid: number | null;
  readonly user: string | null;
  readonly application: string | null;
  readonly state: string | null;
  readonly transaction_seconds: number | null;
  readonly terminate: string | null;
  readonly note: string | null;
};

const UNKNOWN = {
  ...{ waiting: null, lock: null, database: null, pid: null, user: null, application: null },
  ...{ state: null, transaction_seconds: null, terminate: null },
};

const textOf = (text: string | undefined): string | null => (text ? printableLine(text) : null);

function stateOf(session: Activity | undefined): string | null {
  if (session?.isRecovery) return "WAL replay";
  return session?.awaitsStandby ? AWAITS_STANDBY : textOf(session?.state);
}

/** A chain, and the node on which its statements wait. */
type NodeChain = LockChain & { readonly node: NodeId };

function standbyNote(chains: readonly NodeChain[]): readonly string[] {
  const standbys = chains.filter(({ primary }) => primary !== undefined);
  const names = standbys.map(({ node }) => `node ${node}`).join(" and ");
  return names === "" ? [] : [`Statements wait on ${names}, which replayed this lock.`];
}

/** `node_id` is where the head runs, which is where it can be terminated. */
const chainRow = (chain: NodeChain, all: readonly NodeChain[]): LockRow => ({
  node_id: chain.primary ?? chain.node,
  waiting: all.reduce((sum, { waiting }) => sum + waiting, 0),
  lock: textOf(describeLock(chain.lock)),
  database: textOf(chain.lock.database),
  pid: chain.pid || null,
  user: textOf(chain.session?.user),
  application: textOf(chain.session?.application),
  state: stateOf(chain.session),
  transaction_seconds: chain.session?.transactionSeconds ?? null,
  terminate: terminateStatement(chain) ?? null,
  note: textOf([...standbyNote(all), ...notesOf(chain)].join(" ")),
});

const keyOf = ({ primary, node, pid, lock }: NodeChain): string =>
  JSON.stringify([primary ?? node, pid, lock.database, lock.relationOid]);

/** A session that blocks the same relation on several nodes has one row. */
export function lockRowsOf(view: AdminView): readonly LockRow[] {
  const reports = view.cluster.nodes.map(({ id }) => ({ node: id, ...view.node(id).locks }));
  const found = reports.flatMap(({ node, chains = [], error }) =>
    error === undefined ? chains.map((chain) => ({ ...chain, node })) : [],
  );
  const rows = [...Map.groupBy(found, keyOf).values()].flatMap((all) =>
    all[0] === undefined ? [] : chainRow(all[0], all),
  );
  const failures = reports.flatMap(({ node, error }) =>
    error === undefined
      ? []
      : { ...UNKNOWN, node_id: node, note: textOf(`Could not check for lock waits: ${error}`) },
  );
  return [...rows, ...failures];
}

export const showPoolLocks = (view: AdminView): Table =>
  typedTableOf(
    [
      ["node_id", (row) => row.node_id, INT4],
      ["database", (row) => row.database ?? undefined, TEXT],
      ["waiting", (row) => row.waiting ?? undefined, INT4],
      ["lock", (row) => row.lock ?? undefined, TEXT],
      ["pid", (row) => row.pid ?? undefined, INT4],
      ["username", (row) => row.user ?? undefined, TEXT],
      ["application_name", (row) => row.application ?? undefined, TEXT],
      ["state", (row) => row.state ?? undefined, TEXT],
      ["transaction_seconds", (row) => row.transaction_seconds ?? undefined, INT4],
      ["terminate", (row) => row.terminate ?? undefined, TEXT],
      ["note", (row) => row.note ?? undefined, TEXT],
    ],
    lockRowsOf(view),
  );
