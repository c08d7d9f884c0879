/**
 * Implements lobj_lock_table. A lo_creat FunctionCall would assign a different OID on each node, so
 * pgpool gets an OID from the main node and calls lo_create with it everywhere. If a lookup fails,
 * the call is sent unchanged.
 */
import {
  createWithNumber,
  functionIdsSql,
  lockSql,
  nextNumberSql,
} from "../../../core/sql/rewrite/large_objects.ts";
import { frameOf } from "../../../core/wire/frame.ts";
import { decodeFrontend } from "../../../core/wire/frontend.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Prelude, PreludeSteps, Script } from "./scripts.ts";

export class LargeObjects {
  readonly #group: ReplicaGroup;
  /** The OIDs of lo_creat and lo_create, looked up on first use. */
  #functions: readonly [creat: number, create: number] | undefined;

  constructor(group: ReplicaGroup) {
    this.#group = group;
  }

  /** `change` receives the message that replaces the client's one. */
  *preludeOf(
    message: Uint8Array,
    replicas: readonly Replica[],
    change: (message: Uint8Array) => void,
  ): Script<PreludeSteps | undefined> {
    const group = this.#group;
    const table = group.lockTable;
    const [main] = replicas;
    if (table === "" || replicas.length < 2 || main === undefined) return undefined;
    const call = decodeFrontend(frameOf(message));
    if (call.kind !== "FunctionCall") return undefined;
    const functions = this.#functions ?? (yield* this.#ask(main));
    if (functions === undefined || call.functionId !== functions[0]) return undefined;
    return function* (now: Replica): Script<Prelude> {
      const locked = yield* group.askRow(now, lockSql(table));
      if (locked === undefined) return undefined;
      if (locked.error !== undefined) return locked.error;
      const told = yield* group.askRow(now, nextNumberSql);
      if (told === undefined) return undefined;
      const number = told.values?.[0] ?? null;
      const changed = createWithNumber(call, functions[1], number);
      if (changed !== undefined) change(changed);
      return "done";
    };
  }

  *#ask(main: Replica): Script<readonly [number, number] | undefined> {
    if (this.#group.failed) return undefined;
    const answer = yield* this.#group.askRow(main, functionIdsSql);
    const [creat, create] = answer?.values ?? [];
    if (!creat || !create) return undefined;
    this.#functions = [Number(creat), Number(create)];
    return this.#functions;
  }
}
