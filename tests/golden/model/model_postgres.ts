/**
 * A server that speaks the protocol as PostgreSQL does (manual: "Message Flow"; tcop/postgres.c),
 * over the SQL of model_sql.ts. It is the reference: a cluster must respond to any byte stream as
 * one such server does.
 */

import { encodeBackend } from "../../../core/wire/backend.ts";
import { type Frame, FrameDecoder } from "../../../core/wire/frame.ts";
import {
  decodeFrontend,
  encodeFrontend,
  type FrontendMessage,
} from "../../../core/wire/frontend.ts";
import { decodeText, encodeText } from "../../../core/wire/text.ts";
import {
  duplicateCursor,
  duplicateStatement,
  ModelError,
  type ModelStore,
  type Plan,
  type Portal,
  planOf,
  type Result,
  SqlSession,
  unknownStatement,
} from "./model_sql.ts";

export const MODEL_TIME = "2024-02-29 23:59:58.000042+00";
const binaryTime = Buffer.alloc(8);
binaryTime.writeBigInt64BE(762_566_398_000_042n);

type Of<Kind extends FrontendMessage["kind"]> = Extract<FrontendMessage, { kind: Kind }>;

/** A dialogue that is given one message each time it asks. */
type Dialogue = Generator<undefined, void, FrontendMessage>;

/** Errors that come in the place of what would have been said, by how much was said before. */
export type Losses = ReadonlyMap<number, Uint8Array>;

/** For some of those errors, how many sequence values of their request only the lost node has used. */
export type LostValues = ReadonlyMap<number, number>;

class Lost extends ModelError {
  readonly received: Uint8Array;

  constructor(received: Uint8Array) {
    super("57P01", "lost");
    this.received = received;
  }
}

/** Statements whose effects a rollback does not undo. */
const nonTransactional: ReadonlySet<Plan["kind"]> = new Set([
  "prepare",
  "deallocate",
  "discard_all",
]);

export class ModelPostgres {
  readonly sql: SqlSession;
  readonly processId: number;
  /** The type of the column that everything returns: of text, until the table is altered. */
  typeId = 25;
  readonly #decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  readonly #waiting: Frame[] = [];
  readonly #serving: Dialogue;
  #said: Uint8Array[] = [];
  #ignoring = false;
  /** Of a COPY that has failed or ended: data that were on their way are ignored, once. */
  #copied = false;
  readonly #told = new Map<string, string>();
  readonly #losses: Map<number, Uint8Array>;
  readonly #lostValues: LostValues | undefined;
  readonly #store: ModelStore;
  /** The sequence's value at the last ReadyForQuery. */
  #sequenceAtReady = 0;
  #late: { after: number; readonly error: Uint8Array } | undefined;
  #count = 0;
  terminated = false;
  /** PostgreSQL keeps the unnamed portal of a failed transaction after a refused Query. The model drops it. */
  #hasDroppedEarly = false;
  /** The client has used that portal, so the answer is not PostgreSQL's. */
  isInexact = false;

  constructor(options: {
    readonly store: ModelStore;
    readonly standby?: boolean;
    readonly processId?: number;
    readonly losses?: Losses;
    readonly lostValues?: LostValues | undefined;
  }) {
    this.#store = options.store;
    this.#lostValues = options.lostValues;
    this.#losses = new Map(options.losses);
    this.sql = new SqlSession({ store: options.store, readOnly: options.standby ?? false });
    this.processId = options.processId ?? 1;
    for (const [name, value] of this.sql.reported()) this.#told.set(name, value);
    this.#serving = this.#serve();
    this.#serving.next();
  }

  /** Messages received and not yet looked at. */
  get pending(): number {
    return this.#waiting.length;
  }

  /** Whether it ignores all messages until a Sync. */
  get isSkipping(): boolean {
    return this.#ignoring;
  }

  feed(bytes: Uint8Array): void {
    if (this.terminated) throw new Error("bytes after Terminate");
    this.#waiting.push(...this.#decoder.push(bytes.slice()));
  }

  /** This error comes in the place of a later message. `after` messages come before it. */
  failAfter(after: number, error: Uint8Array): void {
    this.#losses.set(this.#count + after, error);
  }

  /** The errors of `failAfter` that have not come yet will not come. */
  clearLosses(): void {
    this.#losses.clear();
  }

  /**
   * This error comes after the answer to a later Parse, Bind or Execute, as that of a cancel request does while the
   * server logs the duration. `after` such answers come before that one.
   */
  failAfterResponse(after: number, error: Uint8Array): void {
    this.#late = { after, error };
  }

  /** Works off up to `count` messages and gives what it has said, by message. */
  run(count = Number.POSITIVE_INFINITY): Uint8Array[] {
    for (let i = 0; i < count; i++) {
      const frame = this.#waiting.shift();
      if (frame === undefined) break;
      const message = decodeFrontend(frame);
      if (message.kind === "Terminate") {
        this.terminated = true;
        break;
      }
      this.#serving.next(message);
    }
    return this.#said.splice(0);
  }

  #send(...[message]: Parameters<typeof encodeBackend>): void {
    if (!asyncMessages.has(message.kind)) {
      const lost = this.#losses.get(this.#count);
      this.#losses.delete(this.#count);
      if (lost !== undefined && message.kind !== "ErrorResponse") throw new Lost(lost);
      this.#count++;
      if (lost !== undefined) {
        this.#said.push(lost);
        return;
      }
    }
    this.#said.push(encodeBackend(message));
  }

  *#serve(): Dialogue {
    for (;;) {
      const message = yield;
      if (this.#ignoring && message.kind !== "Sync") continue;
      switch (message.kind) {
        case "Query":
          yield* this.#query(message);
          break;
        case "FunctionCall":
          this.#functionCall(message.functionId);
          break;
        case "Sync":
          this.#ignoring = false;
          this.sql.endImplicit();
          this.#ready();
          break;
        case "Flush":
          break;
        case "CopyData":
        case "CopyDone":
        case "CopyFail":
          if (!this.#copied) this.sql.misuse.push(`${message.kind} without COPY`);
          break;
        default:
          yield* this.#extended(message);
      }
    }
  }

  *#query({ sql }: Of<"Query">): Dialogue {
    this.sql.statements.delete("");
    const hadPortal = this.sql.portals.delete("");
    this.#hasDroppedEarly = this.sql.status === "E" && (hadPortal || this.#hasDroppedEarly);
    this.#copied = false;
    try {
      // The whole text goes through the grammar before any of it runs.
      const texts = sql.split(";").map((text) => text.trim());
      const plans = texts.filter((text) => text !== "").map((text) => () => planOf(text));
      if (plans.length === 0) this.#send({ kind: "EmptyQueryResponse" });
      for (const plan of plans) yield* this.#simple(plan);
      this.sql.endImplicit();
    } catch (error) {
      this.#fail(error);
    }
    this.#ready();
  }

  *#simple(analyze: () => Plan): Dialogue {
    const { sql } = this;
    sql.start();
    const plan = sql.withColumns(analyze());
    sql.refuseWhenFailed(plan);
    const result = this.#run(plan, []);
    this.#warnings();
    if (plan.returnsRows) this.#describeRows();
    yield* this.#deliver(plan, result, result.rows);
  }

  /** A statement that a loss interrupts has run only on the lost node, so no effect remains. */
  #run(plan: Plan, parameters: readonly string[], visibleRows?: number): Result {
    const lost = this.#losses.get(this.#count);
    if (lost !== undefined && nonTransactional.has(plan.kind)) {
      this.#losses.delete(this.#count);
      throw new Lost(lost);
    }
    return this.sql.run(plan, parameters, visibleRows);
  }

  *#deliver(plan: Plan, result: Result, rows: Result["rows"]): Dialogue {
    if (plan.kind === "copy_in") {
      yield* this.#copyIn();
      return;
    }
    if (plan.kind === "copy_out") {
      this.#send({ kind: "CopyOutResponse", format: 0, columnFormats: [0] });
      for (const row of rows) {
        this.#send({ kind: "CopyData", data: encodeText(`${row.join("\t")}\n`) });
      }
      this.#send({ kind: "CopyDone" });
      this.#send({ kind: "CommandComplete", tag: `COPY ${rows.length}` });
      return;
    }
    for (const row of rows) this.#send({ kind: "DataRow", values: row.map(encodeText) });
    this.#send({ kind: "CommandComplete", tag: result.tag || `SELECT ${rows.length}` });
  }

  /** Reads until the client is done; Flush and Sync mean nothing here. */
  *#copyIn(): Dialogue {
    this.#send({ kind: "CopyInResponse", format: 0, columnFormats: [0] });
    this.#copied = true;
    let rows = 0;
    for (;;) {
      const message = yield;
      switch (message.kind) {
        case "CopyData":
          if (decodeText(message.data).includes("bad")) {
            throw new ModelError("22P02", "invalid input syntax for type integer");
          }
          rows++;
          break;
        case "CopyDone":
          this.sql.copied(rows);
          this.#send({ kind: "CommandComplete", tag: `COPY ${rows}` });
          return;
        case "CopyFail":
          throw new ModelError("57014", `COPY from stdin failed: ${message.reason}`);
        case "Flush":
        case "Sync":
          break;
        default:
          throw new ModelError(
            "08P01",
            `unexpected message type ${hexType(message)} during COPY from stdin`,
          );
      }
    }
  }

  *#extended(message: FrontendMessage): Dialogue {
    this.sql.start();
    try {
      switch (message.kind) {
        case "Parse":
          this.#parse(message);
          break;
        case "Bind":
          this.#bind(message);
          break;
        case "Describe":
          this.#describe(message);
          break;
        case "Execute":
          yield* this.#execute(message);
          break;
        case "Close":
          (message.target === "S" ? this.sql.statements : this.sql.portals).delete(message.name);
          this.#send({ kind: "CloseComplete" });
          break;
        default:
          throw new Error(`${message.kind} has no business here`);
      }
      const isTimed = message.kind !== "Describe" && message.kind !== "Close";
      if (isTimed && this.#late !== undefined && this.#late.after-- === 0)
        throw new Lost(this.#late.error);
    } catch (error) {
      this.#fail(error);
      this.#ignoring = true;
    }
  }

  #parse({ statement: name, sql }: Of<"Parse">): void {
    if (name === "") this.sql.statements.delete("");
    const plan = planOf(sql);
    if (plan.kind !== "empty") this.sql.refuseWhenFailed(plan);
    this.sql.looks(plan, "parse");
    if (this.sql.statements.has(name)) throw duplicateStatement(name);
    this.#send({ kind: "ParseComplete" }); // or is lost, and has made nothing
    this.sql.statements.set(name, this.sql.withColumns(plan));
  }

  #bind({ portal: name, statement, parameters }: Of<"Bind">): void {
    const { sql } = this;
    const plan = sql.statements.get(statement);
    if (plan === undefined) throw unknownStatement(statement);
    // PostgreSQL looks at this last. Which of two errors a client hears of first may differ when its
    // statement has to be prepared on another node in a failed transaction.
    sql.refuseWhenFailed(plan);
    if (parameters.length !== plan.parameterCount) {
      throw new ModelError(
        "08P01",
        `bind message supplies ${parameters.length} parameters, but prepared statement "${statement}" requires ${plan.parameterCount}`,
      );
    }
    if (name === "") sql.portals.delete("");
    else if (sql.portals.has(name)) throw duplicateCursor(name);
    sql.looks(plan, "parse");
    const values = parameters.map((value) => (value === null ? "" : decodeText(value)));
    this.#send({ kind: "BindComplete" });
    sql.bind(name, sql.withColumns(plan), values);
  }

  #describe({ target, name }: Of<"Describe">): void {
    const { sql } = this;
    let plan: Plan | undefined;
    if (target === "S") {
      plan = sql.statements.get(name);
      if (plan === undefined) throw unknownStatement(name);
      if (plan.returnsRows) sql.refuseWhenFailed(plan);
      const parameterTypes = Array.from({ length: plan.parameterCount }, () => 25);
      this.#send({ kind: "ParameterDescription", parameterTypes });
    } else {
      plan = this.#portal(name).plan;
      if (plan.returnsRows) sql.refuseWhenFailed(plan);
    }
    if (plan.returnsRows) this.#describeRows();
    else this.#send({ kind: "NoData" });
  }

  *#execute({ portal: name, rowsMax }: Of<"Execute">): Dialogue {
    const { sql } = this;
    const portal = this.#portal(name);
    const { plan } = portal;
    if (plan.kind === "empty") {
      this.#send({ kind: "EmptyQueryResponse" });
      return;
    }
    sql.refuseWhenFailed(plan);
    if (portal.failed || (portal.ran && !plan.returnsRows)) {
      throw new ModelError("55000", `portal "${name}" cannot be run`);
    }
    const result: Result =
      portal.rows === undefined
        ? this.#run(plan, portal.parameters, portal.visibleRows)
        : { rows: portal.rows, tag: "" };
    // CLOSE ALL leaves the portal that runs it.
    if (plan.kind === "close" && plan.words[0] === "ALL") sql.portals.set(name, portal);
    this.#warnings();
    portal.ran = true;
    if (!plan.returnsRows || rowsMax === 0) {
      portal.rows = [];
      yield* this.#deliver(plan, result, result.rows);
      return;
    }
    const rows = result.rows.slice(0, rowsMax);
    portal.rows = result.rows.slice(rows.length);
    if (rows.length < rowsMax) yield* this.#deliver(plan, result, rows);
    else {
      for (const row of rows) this.#send({ kind: "DataRow", values: row.map(encodeText) });
      this.#send({ kind: "PortalSuspended" });
    }
  }

  #portal(name: string): Portal {
    const portal = this.sql.portals.get(name);
    this.isInexact ||= name === "" && this.#hasDroppedEarly && this.sql.status === "E";
    if (portal === undefined) throw new ModelError("34000", `portal "${name}" does not exist`);
    return portal;
  }

  /** The function with the OID of now() tells `MODEL_TIME`, and any other one adds a row. */
  #functionCall(functionId: number): void {
    const isNow = functionId === 1299;
    const { sql } = this;
    try {
      sql.start();
      const insert = planOf("INSERT INTO t VALUES (1)");
      sql.refuseWhenFailed(insert);
      if (!isNow) sql.run(insert, []);
      sql.endImplicit();
      this.#send({ kind: "FunctionCallResponse", value: isNow ? binaryTime : encodeText("1") });
    } catch (error) {
      this.#fail(error);
    }
    this.#ready();
  }

  #describeRows(): void {
    const { typeId } = this;
    const field = { name: "v", tableId: 0, columnNumber: 0, typeId, typeSize: -1 };
    this.#send({ kind: "RowDescription", fields: [{ ...field, typeModifier: -1, format: 0 }] });
  }

  #warnings(): void {
    for (const { code, message } of this.sql.warnings.splice(0)) {
      this.#send({ kind: "NoticeResponse", fields: fieldsOf("WARNING", code, message) });
    }
  }

  #fail(error: unknown): void {
    if (!(error instanceof ModelError)) throw error;
    this.#warnings();
    this.sql.abort();
    const lostValues = this.#lostValues?.get(this.#count);
    if (lostValues !== undefined)
      this.#store.sequence = Math.max(this.#sequenceAtReady, this.#store.sequence - lostValues);
    const { code, message } = error;
    if (error instanceof Lost) {
      this.#count++;
      this.#said.push(error.received);
    } else this.#send({ kind: "ErrorResponse", fields: fieldsOf("ERROR", code, message) });
  }

  #ready(): void {
    for (const [name, value] of this.sql.reported()) {
      if (this.#told.get(name) === value) continue;
      this.#told.set(name, value);
      this.#send({ kind: "ParameterStatus", name, value });
    }
    if (this.sql.status === "I") {
      for (const channel of this.sql.notifications.splice(0)) {
        this.#send({ kind: "NotificationResponse", processId: 1, channel, payload: "" });
      }
    }
    try {
      this.#send({ kind: "ReadyForQuery", status: this.sql.status });
    } catch (error) {
      this.#fail(error);
      this.#send({ kind: "ReadyForQuery", status: this.sql.status });
    }
    this.#sequenceAtReady = this.#store.sequence;
  }
}

/** What answers nothing: a client can count on none of it while servers are lost. */
export const asyncMessages: ReadonlySet<string> = new Set([
  "NoticeResponse",
  "NotificationResponse",
  "ParameterStatus",
]);

/** As PostgreSQL names a message: by its type. */
const hexType = (message: FrontendMessage) => `0x${encodeFrontend(message)[0]?.toString(16)}`;

function fieldsOf(severity: string, code: string, message: string) {
  return [
    { code: "S", value: severity },
    { code: "V", value: severity },
    { code: "C", value: code },
    { code: "M", value: message },
  ];
}
