/** Ident client (RFC 1413) for `ident` rules in pool_hba.conf. */
import type { Conn, Transport } from "../transport/conn.ts";

const IDENT_PORT = 113;
const TIMEOUT_MS = 5000;
const RESPONSE_SIZE_MAX = 1000;

/** Resolves to the remote OS user, or rejects with the reason. */
export async function queryIdent(
  transport: Transport,
  peer: { readonly host: string; readonly port: number },
  localPort: number,
): Promise<string> {
  const target = { kind: "tcp", host: peer.host, port: IDENT_PORT } as const;
  const where = `ident server at ${peer.host}`;
  let conn: Conn;
  try {
    conn = await transport.connect(target, { timeoutMs: TIMEOUT_MS });
  } catch (error) {
    const reason = error instanceof Error ? error.message : String(error);
    throw new Error(`the ${where} cannot be reached: ${reason}`);
  }
  try {
    conn.send(Buffer.from(`${peer.port},${localPort}\r\n`));
    const response = await readLine(conn);
    const user = parseIdentUser(response);
    if (user === undefined)
      throw new Error(`the ${where} returned no user name: ${response.trim()}`);
    return user;
  } finally {
    conn.destroy();
  }
}

function readLine(conn: Conn): Promise<string> {
  return new Promise((resolve, reject) => {
    let text = "";
    const timer = setTimeout(
      () => reject(new Error("no response from the ident server")),
      TIMEOUT_MS,
    );
    const done = () => {
      clearTimeout(timer);
      resolve(text);
    };
    conn.handler = {
      onData(chunk) {
        text += Buffer.from(chunk).toString("latin1");
        if (text.includes("\n") || text.length > RESPONSE_SIZE_MAX) done();
      },
      onDrain() {},
      onClose: done,
    };
  });
}

/** Parses `ports : USERID : system : name` as PostgreSQL does. */
export const parseIdentUser = (response: string): string | undefined =>
  /^[\d\s,]+:[ \t]*USERID[ \t]*:[^:\r\n]*:[ \t]*([^\r\n]+)\r\n/.exec(response)?.[1];
