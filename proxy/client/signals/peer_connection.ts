/** Sends a CancelRequest to a peer. */
import type { Peer } from "../../../core/config/pools/pools_file.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { encodeForwarded } from "../../../core/wire/peer_keys.ts";
import { CANCEL_TIMEOUT_MS, type CancelKey } from "../../server/cancel_keys.ts";
import { type ConnectTarget, noopHandler, type Transport } from "../../transport/conn.ts";

/** Holds a role name of any length that a startup packet allows. */
const RESPONSE_SIZE_MAX = 64 * 1024;

/** Resolves to the peer's response, if any, once it has closed the connection. */
export async function sendToPeer(
  transport: Transport,
  { host, port }: Peer,
  key: CancelKey,
): Promise<Uint8Array> {
  const secretKey = encodeForwarded(key.secretKey);
  const packet = encodeFrontend({ kind: "CancelRequest", processId: key.processId, secretKey });
  const target: ConnectTarget = host.startsWith("/")
    ? { kind: "unix", path: `${host}/.s.PGSQL.${port}` }
    : { kind: "tcp", host, port };
  const conn = await transport.connect(target, { timeoutMs: CANCEL_TIMEOUT_MS });
  const { promise: closed, resolve, reject } = Promise.withResolvers<Uint8Array>();
  const fail = (message: string) => {
    reject(new Error(message));
    conn.destroy();
  };
  const timer = setTimeout(
    () => fail(`the peer did not close the connection within ${CANCEL_TIMEOUT_MS} ms`),
    CANCEL_TIMEOUT_MS,
  );
  let response = new Uint8Array();
  conn.handler = {
    ...noopHandler,
    onData(chunk) {
      response = Buffer.concat([response, chunk]);
      if (response.length > RESPONSE_SIZE_MAX) fail("the response is too long");
    },
    onClose: (error) => (error ? reject(error) : resolve(response)),
  };
  conn.send(packet);
  return await closed.finally(() => clearTimeout(timer));
}
