/**
 * A `RecordStore` on a majority of the configured watchdog nodes. Two leaders can overlap, so each write is a
 * round of Paxos and does not depend on the election.
 */

import { randomUUID } from "node:crypto";
import {
  type RecordStore,
  type StoredValue,
  writeConflict,
} from "../../core/failover/synchronous/record_store.ts";
import {
  type RecordMessage,
  type RecordRequest,
  type Replica,
  replicaSchema,
} from "../protocol/record.ts";

export type ReplicaFile = {
  readonly path: string;
  read(): Uint8Array | undefined;
  /** Durable when it returns. */
  write(text: string): void;
};

type MajorityStoreOptions = {
  readonly self: number;
  readonly remotes: readonly number[];
  readonly file: ReplicaFile | undefined;
  /** May lose the message. */
  readonly send: (to: number, message: RecordMessage) => void;
  /** False once an upgrade has passed the file to another process. */
  readonly isActive: () => boolean;
  readonly warn: (message: string, detail: string) => void;
  readonly timeoutMs: number;
};

type Response = { readonly isGranted: boolean; readonly replica: Replica };

const EMPTY: Replica = { promised: 0, accepted: 0, text: "" };

/** Each ballot is promised only once, so at most one writer has a majority for it. */
function respond(replica: Replica, request: RecordRequest): Response {
  if (request.kind === "read") return { isGranted: true, replica };
  const { ballot } = request;
  if (request.kind === "prepare" && ballot > replica.promised)
    return { isGranted: true, replica: { ...replica, promised: ballot } };
  if (request.kind === "accept" && ballot >= replica.promised)
    return { isGranted: true, replica: { promised: ballot, accepted: ballot, text: request.text } };
  return { isGranted: false, replica };
}

const newestOf = (replicas: readonly Replica[]): Replica =>
  replicas.reduce((newest, each) => (each.accepted > newest.accepted ? each : newest), EMPTY);

export class MajorityStore implements RecordStore {
  readonly #options: MajorityStoreOptions;
  readonly #pending = new Map<string, (from: number, response: Response) => void>();
  #highestBallot = 0;
  #lastError: string | undefined;

  constructor(options: MajorityStoreOptions) {
    this.#options = options;
  }

  async read(): Promise<StoredValue> {
    const { accepted, text } = newestOf(await this.#request({ kind: "read" }));
    // Updates the nodes that missed the write.
    this.#broadcast({ id: randomUUID(), request: { kind: "accept", ballot: accepted, text } });
    return { text, replace: (next) => this.#replace(accepted, next) };
  }

  receive(from: number, message: RecordMessage): void {
    if (!this.#options.isActive()) return;
    if ("request" in message) {
      const response = this.#apply(message.request);
      if (response !== undefined) this.#send(from, { id: message.id, ...response });
      return;
    }
    this.#highestBallot = Math.max(this.#highestBallot, message.replica.promised);
    this.#pending.get(message.id)?.(from, message);
  }

  async #replace(expected: number, text: string): Promise<void> {
    const ballot = ++this.#highestBallot;
    const { accepted } = newestOf(await this.#request({ kind: "prepare", ballot }));
    if (accepted !== expected) throw writeConflict();
    await this.#request({ kind: "accept", ballot, text });
  }

  /** Resolves to the copies of the first majority that grants the request. */
  async #request(request: RecordRequest): Promise<readonly Replica[]> {
    const { remotes, timeoutMs } = this.#options;
    const { promise, resolve, reject } = Promise.withResolvers<readonly Replica[]>();
    const [id, nodes] = [randomUUID(), remotes.length + 1];
    const granted = new Map<number, Replica>();
    this.#pending.set(id, (from, { isGranted, replica }) => {
      if (!isGranted) reject(writeConflict());
      else if (granted.set(from, replica).size > nodes / 2) resolve([...granted.values()]);
    });
    const timer = setTimeout(() => {
      reject(new Error(`no majority: ${granted.size} of ${nodes} watchdog nodes responded`));
    }, timeoutMs);
    try {
      this.#broadcast({ id, request });
      return await promise;
    } finally {
      clearTimeout(timer);
      this.#pending.delete(id);
    }
  }

  #broadcast(message: RecordMessage): void {
    for (const node of [...this.#options.remotes, this.#options.self]) this.#send(node, message);
  }

  #send(to: number, message: RecordMessage): void {
    const { self, send, isActive } = this.#options;
    if (to === self) this.receive(self, message);
    else if (isActive()) send(to, message);
  }

  /** A node that cannot use its file does not respond, because it may have forgotten a write. */
  #apply(request: RecordRequest): Response | undefined {
    const { file, warn } = this.#options;
    try {
      if (file === undefined) throw new Error("work_dir is not set");
      const content = file.read();
      const saved = content && replicaSchema.parse(JSON.parse(new TextDecoder().decode(content)));
      const response = respond(saved ?? EMPTY, request);
      const text = JSON.stringify(response.replica);
      if (text !== JSON.stringify(saved ?? EMPTY)) file.write(`${text}\n`);
      return response;
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      if (detail !== this.#lastError)
        warn(`could not use ${file?.path ?? "a record file"}`, detail);
      this.#lastError = detail;
      return undefined;
    }
  }
}
