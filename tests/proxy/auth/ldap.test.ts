import { expect, jest, test } from "bun:test";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { authenticateLdap } from "../../../proxy/auth/ldap.ts";

test("a server that agrees to StartTLS and then hangs counts as one that does not answer", async () => {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const options = new Map([
    ["ldapserver", "127.0.0.1"],
    ["ldapport", String((server.address() as AddressInfo).port)],
    ["ldaptls", "1"],
    ["ldapprefix", "uid="],
  ] as const);
  jest.useFakeTimers();
  try {
    const requested = authenticateLdap({ options, user: "ann", password: "secret", ca: undefined });
    const [socket] = (await once(server, "connection")) as [Socket];
    const [request] = (await once(socket, "data")) as [Buffer];
    // An ExtendedResponse of RFC 4511 with the id of the request, which says "success".
    socket.write(Buffer.from([0x30, 12, 2, 1, request[4] ?? 0, 0x78, 7, 10, 1, 0, 4, 0, 4, 0]));
    await once(socket, "data");
    const closed = once(socket, "close");
    jest.advanceTimersByTime(10_000);
    jest.useRealTimers();
    expect(await requested.catch(String)).toMatch(
      /could not connect to any LDAP server: .*StartTLS timed out/,
    );
    await closed;
  } finally {
    jest.useRealTimers();
    server.close();
  }
}, 10_000);

test("no server is asked when the URL cannot be read", async () => {
  const options = new Map([["ldapurl", "ldap://h:x/dc=x"]] as const);
  const requested = authenticateLdap({ options, user: "ann", password: "secret", ca: undefined });
  expect(await requested.catch(String)).toBe('Error: could not parse LDAP URL "ldap://h:x/dc=x"');
});
