/**
 * The protocol between the old and new process of `pgpool upgrade`: JSON lines over a socket pair.
 */

import { z } from "zod";
import { PgpoolError } from "../../../core/base/errors.ts";
import type { StopMode } from "../../../core/base/ports.ts";
import { type NodeId, nodeId } from "../../../core/base/state.ts";
import type { ServerAddresses } from "../../../core/config/server_move.ts";
import {
  type DatabaseAction,
  databaseActions,
  internalActions,
} from "../../../core/reports/console/command.ts";
import {
  type StatementBlock,
  statementBlockSchema,
} from "../../../core/reports/console/statement_blocks.ts";
import type { PoolEffects } from "../../../core/sql/analysis/pool_effects.ts";
import type { CancelKey } from "../../../proxy/server/cancel_keys.ts";
import type { SharedSocket } from "../../../proxy/transport/conn.ts";
import type { BackendView } from "../../../watchdog/election/node.ts";
import type { WatchdogHandover } from "../../../watchdog/host/host_side.ts";
import { backendStatusSchema } from "../../../watchdog/protocol/backend_status.ts";

/** An admin or client request that the new process forwards to the old one. */
export type UpgradeCommand =
  | {
      readonly kind: "act";
      readonly action: DatabaseAction;
      readonly database?: string | undefined;
    }
  | { readonly kind: "drain"; readonly nodes: readonly NodeId[]; readonly timeoutMs: number }
  /** Replaces the blocked statements. */
  | { readonly kind: "blocks"; readonly blocks: readonly StatementBlock[] }
  /** A cancel request for a client of the old process. The secret key is in hexadecimal. */
  | { readonly kind: "cancel"; readonly processId: number; readonly secret: string };

/** Invalidations caused by client statements, sent in both directions. */
export type Change =
  /** DDL in one database, or in all. */
  | { readonly kind: "redefined"; readonly database?: string | undefined }
  /** The statement affects pooled connections. */
  | { readonly kind: "kept"; readonly facts: PoolEffects };

/** The processes may be of different versions, so each ignores the kinds that it does not know. */
export type UpgradeMessage =
  /** The new process requests failover control and the watchdog membership. */
  | { readonly kind: "node_wanted" }
  /** The old process hands them over. `node` is undefined without a watchdog. */
  | {
      readonly kind: "node";
      readonly node?: WatchdogHandover | undefined;
      readonly hasPrimary: boolean;
    }
  /** The old process rejects the handover. */
  | { readonly kind: "node_stays"; readonly why: string }
  /** The new process serves clients. */
  | { readonly kind: "started" }
  | { readonly kind: "failed"; readonly why: string }
  /** A backend status change, which the old process must apply too. */
  | { readonly kind: "servers"; readonly status: BackendView["status"] }
  /** The same during a primary failover. Writes wait for the new primary. */
  | { readonly kind: "primary_lost"; readonly status: BackendView["status"] }
  /** Native replication: these nodes miss writes from the old process's clients. */
  | { readonly kind: "lost"; readonly nodes: readonly NodeId[] }
  | { readonly kind: "reload" }
  | (UpgradeCommand & { readonly id: number })
  /**
   * The response to a command. `isComplete` is false if a drain timed out or no client has the
   * cancel key.
   */
  | { readonly kind: "done"; readonly id: number; readonly isComplete: boolean }
  /** The command was released or cancelled. */
  | { readonly kind: "release"; readonly id: number }
  | Change
  /** The new process was stopped, and the old one stops too. */
  | { readonly kind: "stop"; readonly mode: StopMode };

/** Passes `InheritedState` to the new process. */
export const inheritanceVariable = "PGPOOL_INHERITANCE";
/** The descriptors and state that the new process needs at startup. */
export type InheritedState = {
  readonly channel: number;
  readonly sockets: readonly SharedSocket[];
  /** The databases that an operator has disabled. */
  readonly disabled: readonly string[];
  readonly blocks: readonly StatementBlock[];
  /** Absent if the old process is too old to be upgraded online. */
  readonly addresses?: ServerAddresses;
};

// The previous release writes this JSON too: do not rename a field or kind, and make new fields optional.

const inheritedState = z.object({
  channel: z.int(),
  sockets: z.array(z.object({ name: z.string(), descriptor: z.int() })),
  disabled: z.array(z.string()).default([]),
  blocks: z.array(statementBlockSchema).default([]),
  addresses: z.record(z.string(), z.string()).exactOptional(),
});

const backendView = z
  .object({
    status: backendStatusSchema,
    quarantined: z.array(z.int()),
    quarantinedPrimary: z.int().optional(),
  })
  .transform((view): BackendView => ({ ...view, quarantinedPrimary: view.quarantinedPrimary }));

const watchdogHandover = z.object({
  self: z.object({
    id: z.int(),
    hostname: z.string(),
    wdPort: z.int(),
    pgpoolPort: z.int(),
    delegateIp: z.string(),
    prefix: z.string().optional(),
  }),
  // The other fields depend on `wd_store` and are passed through.
  node: z.looseObject({ backends: backendView }),
  now: z.number(),
  movedAt: z.number(),
  origin: z.number().exactOptional(),
});

const id = z.int();
const nodes = z.array(z.int().transform(nodeId));
const database = z.string().optional();

/** The compiler checks that every kind has a schema of the right type. */
const MESSAGE_FIELDS: { readonly [M in UpgradeMessage as M["kind"]]: z.ZodType<Omit<M, "kind">> } =
  {
    node_wanted: z.object({}),
    node: z.object({ node: watchdogHandover.optional(), hasPrimary: z.boolean() }),
    node_stays: z.object({ why: z.string() }),
    started: z.object({}),
    failed: z.object({ why: z.string() }),
    servers: z.object({ status: backendStatusSchema }),
    primary_lost: z.object({ status: backendStatusSchema }),
    lost: z.object({ nodes }),
    reload: z.object({}),
    act: z.object({ id, action: z.enum([...databaseActions, ...internalActions]), database }),
    drain: z.object({ id, nodes, timeoutMs: z.number() }),
    blocks: z.object({ id, blocks: z.array(statementBlockSchema) }),
    cancel: z.object({ id, processId: z.int(), secret: z.string() }),
    done: z.object({ id, isComplete: z.boolean() }),
    release: z.object({ id }),
    redefined: z.object({ database }),
    kept: z.object({ facts: z.object({ vacates: z.array(z.string()), altersRoles: z.boolean() }) }),
    stop: z.object({ mode: z.enum(["smart", "fast", "immediate"]) }),
  };

const envelope = z.object({ kind: z.string(), id: id.optional().catch(undefined) });
const isKnownKind = (kind: string): kind is UpgradeMessage["kind"] =>
  Object.hasOwn(MESSAGE_FIELDS, kind);

/** `id` lets the receiver fail a command that would otherwise stay pending. */
export type InvalidMessage = {
  readonly kind: "invalid";
  readonly why: string;
  readonly id?: number | undefined;
};

/** Returns undefined for an unknown kind, and ignores unknown fields. */
export function parseMessage(line: string): UpgradeMessage | InvalidMessage | undefined {
  try {
    const json: unknown = JSON.parse(line);
    const { kind, id } = envelope.parse(json);
    if (!isKnownKind(kind)) return undefined;
    const { data, error } = MESSAGE_FIELDS[kind].safeParse(json);
    if (error === undefined) return { ...data, kind } as UpgradeMessage;
    return { kind: "invalid", id, why: `invalid upgrade message "${kind}": ${describe(error)}` };
  } catch (error) {
    return { kind: "invalid", why: `invalid upgrade message: ${describe(error)}` };
  }
}

/** @throws PgpoolError if the text is not a valid `InheritedState` */
export function parseInheritedState(text: string): InheritedState {
  try {
    return inheritedState.parse(JSON.parse(text));
  } catch (error) {
    throw new PgpoolError(`invalid value for environment variable ${inheritanceVariable}`, {
      detail: describe(error),
      hint: "Only pgpool upgrade may set it. Unset it, or restart pgpool instead of upgrading.",
    });
  }
}

const describe = (error: unknown): string =>
  error instanceof z.ZodError
    ? error.issues.map(({ path, message }) => `${path.join(".") || "value"}: ${message}`).join("; ")
    : String(error);

type MessageHandler = {
  readonly onInvalid: (message: InvalidMessage) => void;
  readonly onMessage: (message: UpgradeMessage) => void;
  readonly onClose: () => void;
};

export interface Channel {
  send(message: UpgradeMessage): void;
}

/** Opens one end of the pair. */
export async function openChannel(descriptor: number, handler: MessageHandler): Promise<Channel> {
  const decoder = new TextDecoder();
  let rest = "";
  const unsent: Uint8Array[] = [];
  const flush = (to: Bun.Socket) => {
    for (let line = unsent.shift(); line !== undefined; line = unsent.shift()) {
      const written = to.write(line); // negative if the peer has exited
      if (written < 0 || written === line.length) continue;
      unsent.unshift(line.subarray(written));
      return;
    }
  };
  const socket = {
    data(_socket: unknown, chunk: Uint8Array) {
      const lines = (rest + decoder.decode(chunk, { stream: true })).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) {
        const message = parseMessage(line);
        if (message?.kind === "invalid") handler.onInvalid(message);
        else if (message !== undefined) handler.onMessage(message);
      }
    },
    drain: flush,
    close: handler.onClose,
    error() {}, // `close` follows
  };
  const options = { fd: descriptor, socket } as unknown as Bun.UnixSocketOptions<undefined>;
  const connected = await Bun.connect(options);
  connected.unref();
  return {
    send(message) {
      unsent.push(Buffer.from(`${JSON.stringify(message)}\n`));
      flush(connected);
    },
  };
}

export const cancelCommand = ({ processId, secretKey }: CancelKey): UpgradeCommand => ({
  kind: "cancel",
  processId,
  secret: Buffer.from(secretKey).toString("hex"),
});

export const cancelKeyOf = ({
  processId,
  secret,
}: Extract<UpgradeCommand, { kind: "cancel" }>): CancelKey => ({
  processId,
  secretKey: Buffer.from(secret, "hex"),
});
