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

const standbyNote = (node: NodeId, { primary }: LockChain): readonly string[] =>
  primary === undefined ? [] : [`The statements wait on node ${node}, which replayed this lock.`];

/** `node_id` is where the head runs, which is where it can be terminated. */
const chainRow = (node: NodeId, chain: LockChain): LockRow => ({
  node_id: chain.primary ?? node,
  waiting: chain.waiting,
  lock: textOf(describeLock(chain.lock)),
  database: textOf(chain.lock.database),
  pid: chain.pid || null,
  user: textOf(chain.session?.user),
  application: textOf(chain.session?.application),
  state: stateOf(chain.session),
  transaction_seconds: chain.session?.transactionSeconds ?? null,
  terminate: terminateStatement(chain) ?? null,
  note: textOf([...standbyNote(node, chain), ...notesOf(chain)].join(" ")),
});

export const lockRowsOf = (view: AdminView): readonly LockRow[] =>
  view.cluster.nodes.flatMap(({ id }) => {
    const { chains = [], error } = view.node(id).locks ?? {};
    if (error === undefined) return chains.map((chain) => chainRow(id, chain));
    return [{ ...UNKNOWN, node_id: id, note: textOf(`Could not check for lock waits: ${error}`) }];
  });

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
