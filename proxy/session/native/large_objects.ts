/**
 * Implements lobj_lock_table. A lo_creat FunctionCall would assign a different OID on each node, so
 * pgpool gets an OID from the main node and calls lo_create with it everywhere. If a lookup fails,
 * the call is sent unchanged.
 */
import {
  createWithOid,
  functionIdsSql,
  lockSql,
  nextOidSql,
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
    const functions = this.#functions ?? (yield* this.#lookUpOids(main));
    if (functions === undefined || call.functionId !== functions[0]) return undefined;
    return function* (currentMain: Replica): Script<Prelude> {
      const locked = yield* group.queryRow(currentMain, lockSql(table));
      if (locked === undefined) return undefined;
      if (locked.error !== undefined) return locked.error;
      const reported = yield* group.queryRow(currentMain, nextOidSql);
      if (reported === undefined) return undefined;
      const oid = reported.values?.[0] ?? null;
      const changed = createWithOid(call, functions[1], oid);
      if (changed !== undefined) change(changed);
      return "done";
    };
  }

  *#lookUpOids(main: Replica): Script<readonly [number, number] | undefined> {
    if (this.#group.failed) return undefined;
    const response = yield* this.#group.queryRow(main, functionIdsSql);
    const [creat, create] = response?.values ?? [];
    if (!creat || !create) return undefined;
    this.#functions = [Number(creat), Number(create)];
    return this.#functions;
  }
}
