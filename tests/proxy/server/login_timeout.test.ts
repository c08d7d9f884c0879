/** server_login_timeout can cause a failover, so only the server's delays count. */
import { expect, test } from "bun:test";
import { setTimeout as delay } from "node:timers/promises";
import { nodeId } from "../../../core/base/state.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { openBackend } from "../../../proxy/server/backend_login.ts";
import { acceptLogin, depsOf, receive, ServerConn } from "../server_conn.ts";

const TIMEOUT_MS = 500;
const passwordRequest = Buffer.from("R\0\0\0\x08\0\0\0\x03");
const receiveLater = (bytes: Uint8Array) => (conn: ServerConn) =>
  setImmediate(receive(bytes), conn);

function loginWithSlowClient(...responses: readonly Uint8Array[]) {
  const parameters = new Map([["user", "alice"]]);
  return openBackend(
    depsOf(new ServerConn(responses.map(receiveLater))),
    {
      id: nodeId(0),
      hostname: "",
      port: 5432,
      tlsProfile: "default",
      connectTimeoutMs: 0,
      loginTimeoutMs: TIMEOUT_MS,
    },
    {
      startup: encodeFrontend({ kind: "StartupMessage", major: 3, minor: 0, parameters }),
      user: "alice",
      secretFor: () =>
        delay(TIMEOUT_MS + 50, { kind: "clear", password: Buffer.from("secret") } as const),
    },
  );
}

test("waiting for the client's password does not count", async () => {
  const backend = await loginWithSlowClient(passwordRequest, acceptLogin);
  expect(backend.conn).toMatchObject({ destroyed: false });
  backend.close();
});

test("a server that does not respond to the password times out", async () => {
  const error = await loginWithSlowClient(passwordRequest).catch((error) => error);
  expect(error.detail).toContain("login timed out");
});
