/**
 * Prepared statements in transaction pooling. Clients share a connection's copy of a statement,
 * whatever they call it.
 */

import { FRONTEND } from "../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../core/wire/frame.ts";
import { encodeText } from "../../../core/wire/text.ts";
import { closeOf, describeOf } from "../../protocol/internal_messages.ts";

const USE_HALF_LIFE_MS = 60_000;

/** A server-side statement name. Has no SQL text, so that connections do not retain any. */
export class SharedStatement {
  readonly name: string;
  /** The settings that can change the meaning of the SQL. */
  readonly settings: string;
  /** Set if this name serves only first executions: the statement that later ones use. */
  readonly successor: SharedStatement | undefined;
  /**
   * The binary logarithm of its automatic uses, each weighted by how recent it is. The weight of a
   * new use grows with time, so that values can be compared without aging them.
   */
  frequency = Number.NEGATIVE_INFINITY;
  #version = 0;
  #describe: Uint8Array | undefined;

  constructor(name: string, settings: string, successor?: SharedStatement) {
    this.name = name;
    this.settings = settings;
    this.successor = successor;
  }

  /** A copy has the version at which it was prepared. */
  get version(): number {
    return this.#version;
  }

  /** Outdates the existing copies for clients that start to use the statement from now on. */
  expire(): void {
    this.#version++;
  }

  countUse(now: number): void {
    const weight = now / USE_HALF_LIFE_MS;
    this.frequency = weight + Math.log2(1 + 2 ** (this.frequency - weight));
  }

  /** Close followed by `parse`, which works whether or not the statement exists. */
  messagesOf(parse: Uint8Array): Uint8Array {
    return Buffer.concat([closeOf(this.name), renamed(parse, HEADER_SIZE, this.name)]);
  }

  get describe(): Uint8Array {
    this.#describe ??= describeOf(this.name);
    return this.#describe;
  }

  /** A Bind of the unnamed portal. `values` is its body from the format codes on. */
  bindOf(values: Uint8Array): Uint8Array {
    const { name } = this;
    const bind = Buffer.allocUnsafe(HEADER_SIZE + name.length + 2 + values.length);
    bind[0] = FRONTEND.Bind;
    let at = bind.writeInt32BE(bind.length - 1, 1);
    bind[at++] = 0;
    for (let i = 0; i < name.length; i++) bind[at++] = name.charCodeAt(i);
    bind[at++] = 0;
    bind.set(values, at);
    return bind;
  }
}

/** The history of a client's statement, or of a connection's copy, since its Parse. */
export type StatementUsage = {
  /** `SharedStatement.version` of the copy, or the oldest that the client accepts. */
  readonly version: number;
  /** The parameter types and result columns, which a Parse fixes. Undefined until described. */
  signature: string | undefined;
  /** Counted only for first executions. */
  binds: number;
  /** Whether more than the first execution needs a custom plan. */
  reliesOnConstantFolding?: boolean;
};

/** PostgreSQL considers a generic plan only after this many custom plans. */
const CUSTOM_PLANS_MIN = 5;

/** Whether a connection's copy can stand in for a client's own statement. */
export const canUseCopy = (client: StatementUsage, copy: StatementUsage): boolean =>
  copy.version >= client.version &&
  copy.signature === client.signature &&
  (!needsCustomPlan(client) || copy.binds < CUSTOM_PLANS_MIN);

export const needsCustomPlan = ({ binds, reliesOnConstantFolding }: StatementUsage): boolean =>
  binds < (reliesOnConstantFolding ? CUSTOM_PLANS_MIN : 1);

/** Returns the error with the client's name of the statement; undefined when the error does not name it. */
export function withClientName(
  name: string,
  { name: serverName }: SharedStatement,
  error: Uint8Array,
): Uint8Array | undefined {
  const bytes = Buffer.from(error.buffer, error.byteOffset, error.length);
  const at = bytes.indexOf(`"${serverName}"`);
  if (at < 0) return undefined;
  const end = at + 1 + serverName.length;
  const rewritten = Buffer.concat([
    bytes.subarray(0, at + 1),
    encodeText(name),
    bytes.subarray(end),
  ]);
  rewritten.writeInt32BE(rewritten.length - 1, 1);
  return rewritten;
}

/** Returns the message with another name at `at`. The end of the message may not have arrived yet. */
export function renamed(message: Uint8Array, at: number, name: string): Uint8Array {
  const rest = message.subarray(message.indexOf(0, at));
  const bytes = Buffer.allocUnsafe(at + name.length + rest.length);
  bytes.set(message.subarray(0, at));
  bytes.write(name, at, "latin1");
  bytes.set(rest, at + name.length);
  const growth = bytes.length - message.length;
  bytes.writeInt32BE(bytes.readInt32BE(1) + growth, 1);
  return bytes;
}
