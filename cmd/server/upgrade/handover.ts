/**
 * The messages between the old and the new process of `pgpool upgrade`: lines of JSON on a pair of
 * connected sockets.
 */

import type { DatabaseAction } from "../../../core/admin/console_command.ts";
import type { StopMode } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { KeptConnectionFacts } from "../../../core/sql/analysis/kept_connections.ts";
import type { CancelKey } from "../../../proxy/backend/cancel_keys.ts";
import type { SharedSocket } from "../../../proxy/transport/conn.ts";
import type { BackendView } from "../../../watchdog/election/node.ts";
import type { MovedPlace } from "../../../watchdog/host/host_side.ts";

/** What an operator or a client asks of the new process, and the old one must do too. */
export type Order =
  | {
      readonly kind: "act";
      readonly action: DatabaseAction;
      readonly database?: string | undefined;
    }
  | { readonly kind: "drain"; readonly nodes: readonly NodeId[]; readonly timeoutMs: number }
  /** A cancel request for a client of the old process. The secret key is in hexadecimal. */
  | { readonly kind: "cancel"; readonly processId: number; readonly secret: string };

/** What either process tells the other of its clients' statements. */
export type Change =
  /** Definitions have changed in a database, or in all. */
  | { readonly kind: "redefined"; readonly database?: string | undefined }
  /** The statement concerns connections that are kept for other clients. */
  | { readonly kind: "kept"; readonly facts: KeptConnectionFacts };

/** The processes may be of different versions, so each ignores the kinds that it does not know. */
export type Note =
  /** The new process asks for the decisions on the servers, and for the old one's place in the watchdog cluster. */
  | { readonly kind: "node_wanted" }
  /** The old process hands it over; `node` is undefined without a watchdog. */
  | { readonly kind: "node"; readonly node?: MovedPlace | undefined; readonly hasPrimary?: boolean }
  /** The old process keeps it, for this reason. */
  | { readonly kind: "node_stays"; readonly why: string }
  /** The new process serves clients. */
  | { readonly kind: "started" }
  | { readonly kind: "failed"; readonly why: string }
  /** The status of the PostgreSQL servers has changed, also for the clients of the old process. */
  | { readonly kind: "servers"; readonly status: BackendView["status"] }
  /** The same during the failover of the primary. Writes wait until there is another one. */
  | { readonly kind: "primary_lost"; readonly status: BackendView["status"] }
  /** Where pgpool replicates: the clients of the old process write without these nodes. */
  | { readonly kind: "lost"; readonly nodes: readonly NodeId[] }
  | { readonly kind: "reload" }
  | (Order & { readonly id: number })
  /** The answer to an order. `isComplete` is false when clients have not left a drained node in time, or none has the cancel key. */
  | { readonly kind: "done"; readonly id: number; readonly isComplete: boolean }
  /** The order no longer holds, or nobody waits for it. */
  | { readonly kind: "release"; readonly id: number }
  | Change
  /** The new process was stopped, and the old one stops too. */
  | { readonly kind: "stop"; readonly mode: StopMode };

/** The environment variable in which the new process finds its `Inheritance`. */
export const inheritanceVariable = "PGPOOL_INHERITANCE";
/** The descriptors that the old process has given to the new one, and what else that must know at its start. */
export type Inheritance = {
  readonly channel: number;
  readonly sockets: readonly SharedSocket[];
  /** The databases that an operator has disabled. */
  readonly disabled?: readonly string[];
  /** The kinds of orders that the old process answers. */
  readonly orders?: readonly Order["kind"][];
  /** Whether the old process has no watchdog, and gives up its decisions at `node_wanted`. */
  readonly givesUpCharge?: boolean;
};

type NoteHandler = {
  readonly onNote: (note: Note) => void;
  readonly onClose: () => void;
};

export interface Channel {
  send(note: Note): void;
}

/** Opens one end of the pair. */
export async function openChannel(descriptor: number, handler: NoteHandler): Promise<Channel> {
  const decoder = new TextDecoder();
  let rest = "";
  const unsent: Uint8Array[] = [];
  const flush = (to: Bun.Socket) => {
    for (let line = unsent.shift(); line !== undefined; line = unsent.shift()) {
      const written = to.write(line); // negative when the other process has ended
      if (written < 0 || written === line.length) continue;
      unsent.unshift(line.subarray(written));
      return;
    }
  };
  const socket = {
    data(_socket: unknown, chunk: Uint8Array) {
      const lines = (rest + decoder.decode(chunk, { stream: true })).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) handler.onNote(JSON.parse(line) as Note);
    },
    drain: flush,
    close: handler.onClose,
    error() {}, // `close` follows
  };
  const options = { fd: descriptor, socket } as unknown as Bun.UnixSocketOptions<undefined>;
  const connected = await Bun.connect(options);
  connected.unref();
  return {
    send(note) {
      unsent.push(Buffer.from(`${JSON.stringify(note)}\n`));
      flush(connected);
    },
  };
}

export const cancelOrder = ({ processId, secretKey }: CancelKey): Order => ({
  kind: "cancel",
  processId,
  secret: Buffer.from(secretKey).toString("hex"),
});

export const keyOf = ({ processId, secret }: Extract<Order, { kind: "cancel" }>): CancelKey => ({
  processId,
  secretKey: Buffer.from(secret, "hex"),
});
