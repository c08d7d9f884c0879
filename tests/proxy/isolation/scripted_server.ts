/** A pooled connection whose server accepts every internal query and reports a given session state. */
import type { NodeId } from "../../../core/base/state.ts";
import { encodeBackend } from "../../../core/wire/backend.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { ServerConnection } from "../../../proxy/pool/shared/connections/server_connection.ts";
import { Backend } from "../../../proxy/server/backend.ts";
import { type Conn, noopHandler } from "../../../proxy/transport/conn.ts";
import { noCodeRow } from "./code/no_code.ts";

/** Overrides the JSON of an inspection. A rejection closes the connection. */
export type Script = (sql: string) => object | Promise<object>;

const clean = { set: null, role: "none", firstRole: "none", user: "u", own: {}, statements: 0 };

export class ScriptedServer {
  readonly connection: ServerConnection;
  readonly queries: string[] = [];
  /** Everything else that the server received. */
  readonly received: string[] = [];

  constructor(node: NodeId, script: Script = () => ({})) {
    const respond = async (sql: string) => {
      const ready = encodeBackend({ kind: "ReadyForQuery", status: "I" });
      const code = noCodeRow(sql)?.map((value) => Buffer.from(value));
      if (code) return Buffer.concat([encodeBackend({ kind: "DataRow", values: code }), ready]);
      const json = JSON.stringify({ ...clean, ...(await script(sql)) });
      const values = [Buffer.from(Buffer.from(json).toString("hex"))];
      const row = sql.includes("pg_settings") ? [encodeBackend({ kind: "DataRow", values })] : [];
      return Buffer.concat([...row, ready]);
    };
    const send = (bytes: Uint8Array) => {
      if (bytes[0] !== FRONTEND.Query) return this.received.push(Buffer.from(bytes).toString()) > 0;
      const sql = Buffer.from(bytes).toString("utf8", 5, bytes.length - 1);
      this.queries.push(sql);
      respond(sql).then(
        (response) => conn.handler.onData(response),
        (error) => conn.handler.onClose(error),
      );
      return true;
    };
    const conn = { handler: noopHandler, send, pause() {}, resume() {}, end() {}, destroy() {} };
    const backend = new Backend({
      node,
      conn: conn as unknown as Conn,
      target: { kind: "unix", path: "" },
      demand: "trust",
      loginResponse: emptyLoginResponse(),
    });
    this.connection = new ServerConnection(backend, undefined, 0);
  }

  get inspectionCount(): number {
    return this.queries.filter((sql) => sql.includes("pg_settings")).length;
  }
}

export const emptyLoginResponse = () => ({
  processId: 0,
  secretKey: new Uint8Array(),
  parameters: new Map(),
  negotiated: undefined,
  notices: [],
});
