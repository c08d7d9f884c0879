/** A data plane with in-memory connections, to measure proxy overhead without sockets. */

import { createLog } from "../../core/log/log.ts";
import {
  authenticationOk,
  backendKeyData,
  commandComplete,
  encodeBackend,
  readyForQuery,
} from "../../core/wire/backend.ts";
import { int32At } from "../../core/wire/bytes.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { accessCodes, catalogAccessSql } from "../../proxy/catalog/lookups/catalog_access.ts";
import type { Engine } from "../../proxy/engine/engine.ts";
import { StatementParser } from "../../proxy/parser/parser.ts";
import type { Conn, ConnHandler } from "../../proxy/transport/conn.ts";
import { noCodeRow } from "../proxy/isolation/code/no_code.ts";
import { memoryEngine } from "../proxy/memory_engine.ts";
import { configOf, type Settings } from "../proxy/routing/rules.ts";

/** One end of a connection. It responds to what pgpool sends; `bring` schedules the delivery. */
export class RespondingConn implements Conn {
  /** Delivers a response in the next microtask. A benchmark can replace it to control timing. */
  static bring = (
    response: () => Uint8Array | undefined,
    receive: (bytes: Uint8Array) => void,
  ): void => {
    const bytes = response();
    if (bytes !== undefined) queueMicrotask(() => receive(bytes));
  };

  readonly peer = { kind: "tcp", host: "127.0.0.1", port: 40_000 } as const;
  readonly tls = undefined;
  readonly buffered = 0;
  handler: ConnHandler = { onData() {}, onDrain() {}, onClose() {} };
  readonly #answerTo: (bytes: Uint8Array, conn: RespondingConn) => Uint8Array | undefined;
  onEnd: () => void = () => {};

  constructor(responseTo: (bytes: Uint8Array, conn: RespondingConn) => Uint8Array | undefined) {
    this.#answerTo = responseTo;
  }

  send(bytes: Uint8Array): boolean {
    RespondingConn.bring(
      () => this.#answerTo(bytes, this),
      (response) => this.handler.onData(response),
    );
    return true;
  }
  receive(bytes: Uint8Array): void {
    RespondingConn.bring(
      () => bytes,
      (output) => this.handler.onData(output),
    );
  }
  pause(): void {}
  resume(): void {}
  end(): void {
    this.onEnd();
  }
  destroy(): void {
    this.onEnd();
  }
  startServerTls(): Promise<void> {
    return Promise.reject(new Error("no TLS here"));
  }
  startClientTls(): Promise<void> {
    return Promise.reject(new Error("no TLS here"));
  }
}

const parameters = {
  application_name: "",
  client_encoding: "UTF8",
  DateStyle: "ISO, MDY",
  default_transaction_read_only: "off",
  in_hot_standby: "off",
  integer_datetimes: "on",
  IntervalStyle: "postgres",
  is_superuser: "off",
  server_encoding: "UTF8",
  server_version: "15.4",
  session_authorization: "ann",
  standard_conforming_strings: "on",
  TimeZone: "Etc/UTC",
};
const letIn = Buffer.concat([
  authenticationOk(),
  ...Object.entries(parameters).map(([name, value]) =>
    encodeBackend({ kind: "ParameterStatus", name, value }),
  ),
  backendKeyData(1, new Uint8Array(4)),
  readyForQuery("I"),
]);
const rowOf = (...values: readonly (string | null)[]) =>
  Buffer.concat([
    encodeBackend({
      kind: "DataRow",
      values: values.map((value) => (value === null ? null : Buffer.from(value))),
    }),
    commandComplete("SELECT 1"),
    readyForQuery("I"),
  ]);
/** The role attributes reported on a new connection, and before its reuse by another client. */
const changeable = ["1", "t", "1", "0", null] as const;
const firstFacts = rowOf("10", "5", null, "0", "0", null, "1", ...changeable, null);
const presentFacts = rowOf(...changeable);
const done = Buffer.concat([commandComplete("DISCARD ALL"), readyForQuery("I")]);
const row = rowOf("1");
/** The response to the session state query on a shared connection: no state. */
const nothingLeft = rowOf(
  Buffer.from(
    JSON.stringify({
      set: null,
      role: "none",
      user: "ann",
      own: {},
      statements: 0,
    }),
  ).toString("hex"),
);
/**
 * The response to the code scan: no user-defined code. The first row is the result of a setting for
 * the query.
 */
/** The server's response to each extended protocol message. */
const responses: { readonly [type: number]: Uint8Array } = {
  [FRONTEND.Parse]: encodeBackend({ kind: "ParseComplete" }),
  [FRONTEND.Bind]: encodeBackend({ kind: "BindComplete" }),
  [FRONTEND.Describe]: encodeBackend({
    kind: "RowDescription",
    fields: [
      {
        ...{ name: "abalance", tableId: 1, columnNumber: 1 },
        ...{ typeId: 23, typeSize: 4, typeModifier: -1, format: 0 },
      },
    ],
  }),
  [FRONTEND.Close]: encodeBackend({ kind: "CloseComplete" }),
  [FRONTEND.Sync]: readyForQuery("I"),
};

const STATEMENT = "S".charCodeAt(0);
const oneInteger = encodeBackend({ kind: "ParameterDescription", parameterTypes: [23] });

/** Responses to the query cache's catalog lookups, keyed by a substring of their SQL. */
const cacheAnswers = [
  [catalogAccessSql, rowOf(accessCodes.all)],
  ["pg_client_encoding", rowOf("UTF8 settings")],
] as const;
const READY_SIZE = readyForQuery("I").length;

/** The response to the Execute in these messages. */
function executed(bytes: Uint8Array): Uint8Array {
  const requested = bytes.length > catalogAccessSql.length ? Buffer.from(bytes) : undefined;
  const ofModel = requested && noCodeRow(requested.toString());
  if (ofModel) return rowOf(...ofModel).subarray(0, -READY_SIZE);
  const [, response = row] = cacheAnswers.find(([part]) => requested?.includes(part)) ?? [];
  return response.subarray(0, -READY_SIZE);
}

export function responseTo(bytes: Uint8Array): Uint8Array {
  const first = bytes[0] as number;
  if (first === FRONTEND.Query) {
    if (bytes.length > 500 && Buffer.from(bytes).includes("pg_my_temp_schema")) return nothingLeft;
    const codeRow = bytes.length > 500 && noCodeRow(Buffer.from(bytes).toString());
    if (codeRow) return rowOf(...codeRow);
    if (bytes[5] === 0x44) return done; // DISCARD ALL
    if (bytes.length < 400 || !Buffer.from(bytes).includes("get_xact_numscans")) return row;
    return Buffer.from(bytes).includes("to_regrole") ? firstFacts : presentFacts;
  }
  if (responses[first] === undefined) return letIn;
  const parts: Uint8Array[] = [];
  for (let at = 0; at < bytes.length; at += 1 + int32At(bytes, at + 1)) {
    const type = bytes[at] as number;
    if (type === FRONTEND.Describe && bytes[at + 5] === STATEMENT) parts.push(oneInteger);
    parts.push(type === FRONTEND.Execute ? executed(bytes) : (responses[type] ?? row));
  }
  return Buffer.concat(parts);
}

const serve = () => new RespondingConn(responseTo);

const parser = await StatementParser.load();

/** One server behind a pgpool with these settings. */
export function engineOf(
  settings: Settings,
  connect: () => RespondingConn = serve,
  steadyClock = () => performance.now(),
): Engine {
  const { config } = configOf(settings, 1);
  const log = createLog(
    { settings: () => config, write() {}, clock: Date.now },
    { processName: "MAIN", applicationName: "main", pid: 1 },
  );
  return memoryEngine({
    config,
    parser,
    log,
    clock: Date.now,
    steadyClock,
    connect,
  });
}
