/** The clients that connect before the server can serve them. */
import { expect, test } from "bun:test";
import { connOps, ListenSockets } from "../../../../cmd/server/process/listen_sockets.ts";
import type { Conn, Listener } from "../../../../proxy/transport/conn.ts";

/** Sockets at which a client connects each time they are opened. */
function withEagerClient() {
  const events: string[] = [];
  let clients = 0;
  const sockets = new ListenSockets(async (add) => {
    const name = `client ${++clients}`;
    const record = (what: string) => () => void events.push(`${name} ${what}`);
    add({ pause: record("waits"), resume: record("goes on"), destroy: record("ends") } as Conn);
    return [{ close: async () => void events.push("closed") } as Listener];
  }, connOps);
  return { sockets, events };
}

test("a client that connects while the addresses are checked does not wait for the start", async () => {
  const { sockets, events } = withEagerClient();
  await sockets.checkAddresses();
  expect(events.splice(0)).toEqual(["client 1 ends", "closed"]);

  await sockets.open();
  sockets.clients.serve(() => events.push("served"));
  expect(events).toEqual(["client 2 waits", "served", "client 2 goes on"]);
});
