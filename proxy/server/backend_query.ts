/** Runs internal queries on a server connection, bypassing the session. */
import { BackendRefused } from "../../core/auth/client.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { decodeBackend } from "../../core/wire/backend.ts";
import { BACKEND } from "../../core/wire/codes.ts";
import { backendBodySizeMax, type Frame, FrameDecoder } from "../../core/wire/frame.ts";
import { encodeFrontend, type FrontendMessage } from "../../core/wire/frontend.ts";
import { encodeText } from "../../core/wire/text.ts";
import { ChannelClosed } from "../transport/channel.ts";
import type { ConnHandler } from "../transport/conn.ts";
import { asError } from "../transport/delivery.ts";
import type { Backend } from "./backend.ts";
import { refused } from "./backend_login.ts";

const QUERY_TIMEOUT_MS = 10_000;
const FEATURE_NOT_SUPPORTED = "0A000";

type Row = readonly (string | undefined)[];
export type QueryRunner = (
  backend: Backend,
  sql: string,
  timeoutMs: number,
) => Promise<readonly Row[]>;

/**
 * Returns rows in text format (undefined for NULL). `values` bind to $1, $2 and so on. An
 * ErrorResponse rejects with `BackendRefused` and leaves the connection usable; a timeout rejects
 * and leaves it unusable.
 */
export function queryRows(
  backend: Backend,
  sql: string,
  timeoutMs?: number,
  values?: readonly string[],
): Promise<readonly Row[]> {
  const messages: readonly FrontendMessage[] =
    values === undefined
      ? [{ kind: "Query", sql }]
      : [parseOf("", sql), ...executionOf("", values)];
  return exchange(backend, encodeAll(messages), timeoutMs);
}

/** Prepares a query without parameters. The returned function runs it like `queryRows`. */
export async function prepareQuery(
  backend: Backend,
  name: string,
  sql: string,
  timeoutMs: number,
): Promise<() => Promise<readonly Row[]>> {
  await exchange(backend, encodeAll([parseOf(name, sql), { kind: "Sync" }]), timeoutMs);
  const execution = encodeAll(executionOf(name, []));
  return () => exchange(backend, execution, timeoutMs);
}

/** Like `queryRows`, for a named statement. If `sql` is given, it is prepared or replaced first. */
export function queryPrepared(
  backend: Backend,
  { name, sql }: { readonly name: string; readonly sql: string | undefined },
  values: readonly string[],
  timeoutMs: number,
): Promise<readonly Row[]> {
  const preparation: readonly FrontendMessage[] =
    sql === undefined ? [] : [{ kind: "Close", target: "S", name }, parseOf(name, sql)];
  return exchange(backend, encodeAll([...preparation, ...executionOf(name, values)]), timeoutMs);
}

/** The messages that run one statement in a pipeline. */
export const pipelined = (sql: string, values: readonly string[] = []): Uint8Array =>
  encodeAll([parseOf("", sql), ...executionOf("", values).slice(0, -1)]);

export type PipelineResponse = {
  /** The rows of each statement. */
  readonly results: readonly (readonly Row[])[];
  /** From the last Describe of a prepared statement. */
  readonly parameterTypes: readonly number[];
  readonly hasNotice: boolean;
};

/** Sends extended query messages and a Sync in one round trip. Fails like `queryRows`. */
export async function queryPipeline(
  backend: Backend,
  messages: readonly Uint8Array[],
  timeoutMs: number,
): Promise<PipelineResponse> {
  const results: Row[][] = [];
  let rows: Row[] = [];
  let parameterTypes: readonly number[] = [];
  let hasNotice = false;
  const onFrame = (frame: Frame): void => {
    if (frame.type === BACKEND.NoticeResponse) hasNotice = true;
    else if (frame.type === BACKEND.DataRow) rows.push(rowOf(frame));
    else if (frame.type === BACKEND.CommandComplete) {
      results.push(rows);
      rows = [];
    } else if (frame.type === BACKEND.ParameterDescription) {
      const message = decodeBackend(frame);
      if (message.kind === "ParameterDescription") parameterTypes = message.parameterTypes;
    }
  };
  const request = Buffer.concat([...messages, encodeFrontend({ kind: "Sync" })]);
  await new Promise((resolve, reject) => {
    const reader = new RowReader(backend, resolve, reject);
    reader.onFrame = onFrame;
    reader.send(request, timeoutMs);
  });
  return { results, parameterTypes, hasNotice };
}

/**
 * Calls a function through the fast-path interface, whose arguments the server neither logs nor shows
 * in its statistics. Fails like `queryRows`.
 */
export async function callFunction(
  backend: Backend,
  functionId: number,
  values: readonly string[],
  timeoutMs: number,
): Promise<void> {
  const call = encodeFrontend({
    kind: "FunctionCall",
    functionId,
    argumentFormats: [],
    arguments: values.map(encodeText),
    resultFormat: 0,
  });
  await exchange(backend, call, timeoutMs);
}

const exchange = (backend: Backend, messages: Uint8Array, timeoutMs: number | undefined) =>
  new Promise<readonly Row[]>((resolve, reject) => {
    new RowReader(backend, resolve, reject).send(messages, timeoutMs);
  });

/** Makes the server skip all messages up to the next Sync, as it does after any error in the extended protocol. */
export function skipUntilSync(backend: Backend, timeoutMs: number): Promise<unknown> {
  const failing = encodeFrontend({ kind: "Describe", target: "P", name: "pgpool_cancelled" });
  return new Promise((resolve, reject) => {
    new RowReader(backend, resolve, reject, BACKEND.ErrorResponse).send(failing, timeoutMs);
  });
}

const encodeAll = (messages: readonly FrontendMessage[]): Uint8Array =>
  Buffer.concat(messages.map(encodeFrontend));

const parseOf = (statement: string, sql: string): FrontendMessage => ({
  kind: "Parse",
  statement,
  sql,
  parameterTypes: [],
});

const executionOf = (statement: string, values: readonly string[]): readonly FrontendMessage[] => [
  {
    kind: "Bind",
    portal: "",
    statement,
    parameterFormats: [],
    parameters: values.map(encodeText),
    resultFormats: [],
  },
  { kind: "Execute", portal: "", rowsMax: 0 },
  { kind: "Sync" },
];

/**
 * Reads one response, then restores the `Backend` as handler. Minimal because it is on the login
 * path.
 */
class RowReader implements ConnHandler {
  readonly #backend: Backend;
  readonly #resolve: (rows: readonly Row[]) => void;
  readonly #reject: (error: Error) => void;
  /** The message type that ends the response. */
  readonly #lastType: number;
  readonly #decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });
  readonly #rows: Row[] = [];
  #failure: BackendRefused | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** If set, gets the rows and the other messages that the reader does not handle. */
  onFrame: ((frame: Frame) => void) | undefined;

  constructor(
    backend: Backend,
    resolve: (rows: readonly Row[]) => void,
    reject: (error: Error) => void,
    lastType: number = BACKEND.ReadyForQuery,
  ) {
    this.#lastType = lastType;
    this.#backend = backend;
    this.#resolve = resolve;
    this.#reject = reject;
  }

  send(messages: Uint8Array, timeoutMs: number | undefined): void {
    const { conn, closed, unsolicited } = this.#backend;
    // The close event fires only once and may have fired already.
    if (closed) {
      this.onClose(undefined);
      return;
    }
    const onTimeout = () => this.#end(new Error(`no response within ${timeoutMs} ms`));
    if (timeoutMs !== undefined) this.#timer = setTimeout(onTimeout, clampDelay(timeoutMs));
    for (const bytes of unsolicited?.splice(0) ?? []) this.#decoder.add(bytes);
    conn.handler = this.#backend.internalQuery = this;
    conn.resume(); // backpressure from a slow client may have paused it
    conn.send(messages);
  }

  onData(chunk: Uint8Array): void {
    try {
      this.#decoder.add(chunk.slice());
      for (let frame = this.#decoder.next(); frame !== undefined; frame = this.#decoder.next()) {
        if (frame.type === this.#lastType) {
          if (this.#decoder.buffered > 0) this.#saveUnsolicited(this.#decoder.rest());
          this.#end(this.#failure);
          return;
        }
        this.#read(frame);
      }
    } catch (error) {
      this.#end(asError(error));
    }
  }

  #saveUnsolicited(bytes: Uint8Array): void {
    const backend = this.#backend;
    if (backend.unsolicited === undefined) backend.onUnsolicited(bytes);
    else backend.unsolicited.push(bytes);
  }

  #read(frame: Frame): void {
    if (frame.type === BACKEND.ParameterStatus) this.#backend.recordParameter(frame.raw);
    else if (frame.type === BACKEND.ErrorResponse)
      this.#failure = refused(frame, "internal query failed");
    else if (frame.type === BACKEND.NotificationResponse)
      this.#backend.unsolicited?.push(frame.raw);
    else if (this.onFrame !== undefined) this.onFrame(frame);
    else if (frame.type === BACKEND.DataRow) this.#rows.push(rowOf(frame));
  }

  onDrain(): void {}

  onClose(error: Error | undefined): void {
    this.#end(new ChannelClosed(error?.message ?? "connection closed", { cause: error }));
    this.#backend.onClose();
  }

  /** Called when pgpool closes the connection. */
  abandon(): void {
    this.#end(new ChannelClosed("connection closed"));
  }

  #end(error: Error | undefined): void {
    this.#backend.internalQuery = undefined;
    clearTimeout(this.#timer);
    this.#backend.conn.handler = this.#backend;
    if (error === undefined) this.#resolve(this.#rows);
    else this.#reject(error);
  }
}

const utf8 = new TextDecoder("utf-8", { ignoreBOM: true });

function rowOf(frame: Frame): Row {
  const message = decodeBackend(frame);
  const values = message.kind === "DataRow" ? message.values : [];
  return values.map((value) => (value === null ? undefined : utf8.decode(value)));
}

/**
 * Undefined on failure. Unless the server returned an error, closes the connection, since a
 * response may still arrive.
 */
export async function queryRow(
  backend: Backend,
  query: string,
  run: QueryRunner = queryRows,
): Promise<Row | undefined> {
  try {
    return (await run(backend, query, QUERY_TIMEOUT_MS))[0];
  } catch (error) {
    if (!(error instanceof BackendRefused)) backend.close();
    else if (error.code === FEATURE_NOT_SUPPORTED) backend.refusesReads = true;
    return undefined;
  }
}
